//! Edits the settings of Codex, and keeps their layout and comments.
//!
//! Codex can set a variable only to a fixed text. A fixed `PATH` would hide the virtual environment
//! in which the user has started it, so `BASH_ENV` names a script that extends the present one.

use std::path::Path;

use toml_edit::{Array, ArrayOfTables, DocumentMut, InlineTable, Item, Table, TableLike, Value};

use super::setup::{HOOK_TIMEOUT, MARK, Setup};
use crate::commands::agents::{AGENT_VAR, SCRIPT};

const VARIABLES: [&str; 2] = ["shell_environment_policy", "set"];
const SANDBOX: [&str; 1] = ["sandbox_workspace_write"];
const HOOKS: [&str; 1] = ["hooks"];
pub(super) const ROOTS: &str = "writable_roots";
const COPY_MARK: &str = "# evalmesh has copied this one from your settings";
const STOP: &str = "Stop";
/// Where the sandbox denies `getpeername`, a bash of the first level takes itself for a remote
/// shell, and does not read `BASH_ENV`.
const SHELL_LEVEL: (&str, &str) = ("SHLVL", "2");

/// `inherited` has the user's settings if these are a project's. They lie in `user_dir`.
pub(super) fn edit(
    old: &str,
    new: Option<&Setup>,
    inherited: &str,
    user_dir: &Path,
) -> Result<String, String> {
    if new.is_none() && !old.contains(SCRIPT) {
        return Ok(old.to_owned());
    }
    let mut settings: DocumentMut = old.parse().map_err(|error: toml_edit::TomlError| {
        let before = old.bytes().take(error.span().map_or(0, |span| span.start));
        let line = before.filter(|byte| *byte == b'\n').count() + 1;
        format!("line {line}: {}", error.message())
    })?;
    remove(&mut settings);
    // Codex remembers by its position that a hook is trusted, so none may move.
    let hook = new.filter(|setup| setup.has_hook).map(|setup| setup.hook("codex"));
    let is_in_place = hook.as_ref().is_some_and(|it| old.contains(&Value::from(it).to_string()));
    if !is_in_place {
        remove_hook(&mut settings);
    }
    if let Some(setup) = new {
        add(&mut settings, setup, &inherited.parse().unwrap_or_default(), user_dir)?;
    }
    if let Some(command) = hook.filter(|_| !is_in_place) {
        add_hook(&mut settings, &command)?;
    }
    for path in [&VARIABLES[..], &SANDBOX, &HOOKS] {
        prune(settings.as_table_mut(), path);
    }
    let mut text = settings.to_string();
    if old.contains("\r\n") {
        text = text.replace("\r\n", "\n").replace('\n', "\r\n");
    }
    Ok(text)
}

/// What keeps the set-up from working. `files` has the project's settings, and then the user's.
pub(super) fn obstacle(files: [String; 2]) -> Option<String> {
    let files = files.map(|text| text.parse().unwrap_or_default());
    let setting = |path: &[&str], name| files.iter().find_map(|file| get(file, path, name));
    if setting(&[], "default_permissions").is_some() {
        return Some("with `default_permissions`, you have to grant the cache yourself".to_owned());
    }
    if setting(&[], "sandbox_mode").and_then(Item::as_str) == Some("read-only") {
        return Some("nothing is cached while `sandbox_mode` is `read-only`".to_owned());
    }
    let roots = setting(&SANDBOX, ROOTS).and_then(Item::as_array);
    if roots.is_some_and(|roots| !roots.iter().filter_map(Value::as_str).any(is_grant)) {
        return Some(format!("this project's `{ROOTS}` hide the grant; set it up without --user"));
    }
    let passed = setting(&VARIABLES[..1], "include_only").and_then(Item::as_array);
    let needed = ["BASH_ENV", AGENT_VAR, SHELL_LEVEL.0];
    if passed.is_some_and(|it| {
        !it.is_empty() && !needed.iter().all(|name| it.to_string().contains(name))
    }) {
        return Some(format!("`include_only` has to list {}", needed.join(", ")));
    }
    None
}

/// Fails if a list of roots for the project would override that of one of the user's profiles.
pub(super) fn check_profiles(user_dir: &Path) -> Result<(), String> {
    for file in std::fs::read_dir(user_dir).into_iter().flatten().flatten() {
        let name = file.file_name().display().to_string();
        if name.ends_with(".config.toml")
            && std::fs::read_to_string(file.path()).is_ok_and(|text| text.contains(ROOTS))
        {
            return Err(format!("it would override the `{ROOTS}` of {name}; use --user"));
        }
    }
    Ok(())
}

/// Whether the user's settings let Codex read those of a project in one of these directories.
pub(super) fn trusts<'a>(settings: &str, mut dirs: impl Iterator<Item = &'a Path>) -> bool {
    let settings = settings.parse().unwrap_or_default();
    let level = |dir: &Path| get(&settings, &["projects", dir.to_str()?], "trust_level")?.as_str();
    dirs.find_map(level) == Some("trusted")
}

fn add(
    settings: &mut DocumentMut,
    setup: &Setup,
    inherited: &DocumentMut,
    user_dir: &Path,
) -> Result<(), String> {
    let scripts = [&*settings, inherited].map(|it| get(it, &VARIABLES, "BASH_ENV")?.as_str());
    let exported = std::env::var("BASH_ENV").ok().filter(|it| !it.is_empty());
    if scripts.into_iter().chain([exported.as_deref()]).flatten().any(|it| !it.ends_with(SCRIPT)) {
        return Err("the set-up needs BASH_ENV, which you use for another script".to_owned());
    }
    let variables = create(settings, &VARIABLES)?;
    for (name, value) in [("BASH_ENV", &*setup.script), (AGENT_VAR, "codex"), SHELL_LEVEL] {
        variables.entry(name).or_insert(value.into());
    }

    let roots = create(settings, &SANDBOX)?.entry(ROOTS).or_insert_with(|| {
        let mut list = Array::new();
        list.set_trailing(format!(" {MARK}\n"));
        list.set_trailing_comma(true);
        list.into()
    });
    let roots = roots.as_array_mut().ok_or(format!("`{ROOTS}` is no list"))?;
    // A project's list takes the place of the user's.
    if roots.to_string().contains(MARK) {
        let of_user =
            get(inherited, &SANDBOX, ROOTS).and_then(Item::as_array).into_iter().flatten();
        for root in of_user.filter_map(Value::as_str).filter(|root| !is_grant(root)) {
            let absolute = user_dir.join(root).display().to_string();
            let root = Value::from(if root.starts_with('~') { root } else { &absolute });
            roots.insert_formatted(0, root.decorated(format!("\n  {COPY_MARK}\n  "), ""));
        }
    }
    // At the end it would come between the last root and a comment on that.
    roots.insert_formatted(0, Value::from(&setup.grant).decorated("", ""));
    Ok(())
}

fn add_hook(settings: &mut DocumentMut, command: &str) -> Result<(), String> {
    let hook = InlineTable::from_iter([
        ("type", Value::from("command")),
        ("command", command.into()),
        ("timeout", i64::from(HOOK_TIMEOUT).into()),
    ]);
    let group = InlineTable::from_iter([("hooks", Array::from_iter([hook]))]);
    let is_inline = settings.get(HOOKS[0]).is_some_and(Item::is_inline_table);
    let empty = if is_inline { Array::new().into() } else { ArrayOfTables::new().into() };
    match create(settings, &HOOKS)?.entry(STOP).or_insert(empty) {
        Item::ArrayOfTables(groups) => groups.push(group.into_table()),
        Item::Value(Value::Array(groups)) => groups.push(group),
        _ => return Err(format!("`{STOP}` is no list")),
    }
    Ok(())
}

fn remove(settings: &mut DocumentMut) {
    if let Some(variables) = table(settings, &VARIABLES)
        && variables.get("BASH_ENV").and_then(Item::as_str).is_some_and(|it| it.ends_with(SCRIPT))
    {
        variables.remove("BASH_ENV");
        variables.remove(AGENT_VAR);
        let (name, level) = SHELL_LEVEL;
        if variables.get(name).and_then(Item::as_str) == Some(level) {
            variables.remove(name);
        }
    }
    if let Some(sandbox) = table(settings, &SANDBOX)
        && let Some(roots) = sandbox.get_mut(ROOTS).and_then(Item::as_array_mut)
    {
        // A list of the user's own stays even if it is empty, since it hides the inherited one.
        let was_added = roots.trailing().as_str().is_some_and(|it| it.contains(MARK));
        roots
            .retain(|it| !it.as_str().is_some_and(is_grant) && !it.to_string().contains(COPY_MARK));
        if was_added && roots.is_empty() {
            sandbox.remove(ROOTS);
        }
    }
}

/// Its group stays, empty, unless it is the last one.
fn remove_hook(settings: &mut DocumentMut) {
    let empty = |group: &mut dyn TableLike| {
        let Some(hooks) = group.get_mut("hooks").and_then(Item::as_array_mut) else { return false };
        let before = hooks.len();
        hooks.retain(|hook| !hook.to_string().contains(MARK));
        before > 0 && hooks.is_empty()
    };
    let mut is_last_emptied = false;
    match table(settings, &HOOKS).and_then(|hooks| hooks.get_mut(STOP)) {
        Some(Item::ArrayOfTables(groups)) => {
            for group in groups.iter_mut() {
                is_last_emptied = empty(group);
            }
            if is_last_emptied {
                groups.remove(groups.len() - 1);
            }
        }
        Some(Item::Value(Value::Array(groups))) => {
            for group in groups.iter_mut() {
                is_last_emptied = group.as_inline_table_mut().is_some_and(|it| empty(it));
            }
            if is_last_emptied {
                groups.remove(groups.len() - 1);
            }
            if groups.is_empty()
                && let Some(hooks) = table(settings, &HOOKS)
            {
                hooks.remove(STOP);
            }
        }
        _ => {}
    }
}

/// Whether a root is the directory of all caches, or that of one.
fn is_grant(root: &str) -> bool {
    let is_caches = |dir: &Path| {
        dir.to_string_lossy().ends_with("-agents/cache")
            && (dir.with_file_name(SCRIPT).exists() || !dir.exists())
    };
    Path::new(root).ancestors().take(2).any(is_caches)
}

/// Removes the empty tables along a path, unless they have comments.
fn prune(parent: &mut dyn TableLike, path: &[&str]) {
    let Some((name, rest)) = path.split_first() else { return };
    let Some(item) = parent.get_mut(name) else { return };
    let decor = item.as_table().map(Table::decor).or(item.as_value().map(Value::decor));
    let around = decor.map_or_default(|it| [it.prefix(), it.suffix()]);
    let has_comment =
        around.iter().flatten().any(|it| it.as_str().is_some_and(|it| it.contains('#')));
    let Some(inner) = item.as_table_like_mut() else { return };
    prune(inner, rest);
    if inner.is_empty() && !has_comment {
        parent.remove(name);
    }
}

fn get<'a>(settings: &'a DocumentMut, path: &[&str], name: &str) -> Option<&'a Item> {
    path.iter().try_fold(settings.as_item(), |item, name| item.get(name))?.get(name)
}

fn table<'a>(settings: &'a mut DocumentMut, path: &[&str]) -> Option<&'a mut dyn TableLike> {
    let root: &mut dyn TableLike = settings.as_table_mut();
    path.iter().try_fold(root, |table, name| table.get_mut(name)?.as_table_like_mut())
}

fn create<'a>(
    settings: &'a mut DocumentMut,
    path: &[&str],
) -> Result<&'a mut dyn TableLike, String> {
    let mut table: &mut dyn TableLike = settings.as_table_mut();
    for name in path {
        if !table.contains_key(name) {
            let mut new = Table::new();
            new.set_implicit(true);
            table.insert(name, new.into());
        }
        let inner = table.get_mut(name).and_then(Item::as_table_like_mut);
        table = inner.ok_or_else(|| format!("`{name}` is no table"))?;
    }
    Ok(table)
}
