//! Finds the aliases of a tool that hide arguments which its profile has rules for.
//!
//! These rules are applied to the command line before the tool has read its settings. A command
//! that gets such an argument from an alias is therefore never replayed.

use std::ffi::OsString;

use toml::{Table, Value};

use super::profile::{Profile, find_option};

/// An alias may name another one. Tools reject a circle.
const MAX_DEPTH: usize = 8;

/// The argument that is such an alias in a file of `settings`.
pub(crate) fn hiding_rules(profile: &Profile, settings: &str, args: &[String]) -> Option<String> {
    find(profile, &table_in(profile, settings)?, args)
}

/// The arguments with the aliases of these `settings` replaced, if they name any.
pub(crate) fn expanded(profile: &Profile, settings: &str, args: &[String]) -> Option<Vec<String>> {
    let aliases = table_in(profile, settings)?;
    let words: Vec<_> = args.iter().flat_map(|arg| expand(&aliases, arg, MAX_DEPTH)).collect();
    (words != args).then_some(words)
}

fn table_in(profile: &Profile, settings: &str) -> Option<Table> {
    let name = profile.build.as_ref()?.alias_table.as_ref()?;
    settings.parse::<Table>().ok()?.get(name)?.as_table().cloned()
}

/// The argument that is such an alias in a variable, as `t` is with `CARGO_ALIAS_T`.
pub(crate) fn hiding_rules_in_variables(
    profile: &Profile,
    env: &[(OsString, OsString)],
    args: &[String],
) -> Option<String> {
    find(profile, &table_in_variables(profile, env)?, args)
}

/// The arguments with the aliases in variables replaced.
pub(crate) fn expanded_by_variables(
    profile: &Profile,
    env: &[(OsString, OsString)],
    args: &[String],
) -> Vec<String> {
    let aliases = table_in_variables(profile, env).unwrap_or_default();
    args.iter().flat_map(|arg| expand(&aliases, arg, MAX_DEPTH)).collect()
}

fn table_in_variables(profile: &Profile, env: &[(OsString, OsString)]) -> Option<Table> {
    let prefix = profile.build.as_ref()?.alias_prefix.as_ref()?;
    let mut aliases = Table::new();
    for (name, value) in env {
        let Some(alias) = name.to_str().and_then(|name| name.strip_prefix(prefix)) else {
            continue;
        };
        // The name of a variable has `_` for `-` too.
        for alias in [alias.to_lowercase(), alias.to_lowercase().replace('_', "-")] {
            aliases.insert(alias, value.to_string_lossy().into_owned().into());
        }
    }
    Some(aliases)
}

fn find(profile: &Profile, aliases: &Table, args: &[String]) -> Option<String> {
    let hides_rules = |arg: &&String| {
        let words = expand(aliases, arg, MAX_DEPTH);
        // The alias may also take the name of a check for something else.
        let is_false_check = profile.checks.contains(arg)
            && words.first().is_some_and(|subcommand| !profile.checks.contains(subcommand));
        let not_checks = if profile.checks.contains(arg) { &profile.not_checks[..] } else { &[] };
        let rules = [&profile.git_matters[..], &profile.always_runs, not_checks];
        is_false_check || rules.iter().any(|patterns| find_option(patterns, &words).is_some())
    };
    args.iter().filter(|arg| aliases.contains_key(*arg)).find(hides_rules).cloned()
}

fn expand(aliases: &Table, word: &str, depth: usize) -> Vec<String> {
    let words: Vec<_> = match aliases.get(word).filter(|_| depth > 0) {
        Some(Value::String(line)) => line.split_whitespace().collect(),
        Some(Value::Array(words)) => words.iter().filter_map(Value::as_str).collect(),
        _ => return vec![word.to_owned()],
    };
    let Some((first, rest)) = words.split_first() else { return Vec::new() };
    let mut expanded = expand(aliases, first, depth - 1);
    expanded.extend(rest.iter().map(|word| (*word).to_owned()));
    expanded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_alias_that_changes_the_rules_is_found() {
        let cargo: Profile = toml::from_str(include_str!("../profiles/rust.toml")).unwrap();
        let settings = r#"[alias]
            pkg = "package --list"
            p = ["pkg"]
            t = "test --no-run"
            c = "clean"
            lint = "clippy --all-targets"
            circle = "circle"
        "#;
        let is_found = |arg: &str| hiding_rules(&cargo, settings, &[arg.to_owned()]).is_some();
        assert_eq!(["pkg", "p", "t", "c"].map(is_found), [true; 4]);
        assert_eq!(["lint", "circle", "test"].map(is_found), [false; 3]);
    }
}
