//! Decides whether a tool runs in a [`Mode`].

use std::ffi::OsString;

use super::patterns::any_matches;
use super::profile::{Mode, Profile};

impl Mode {
    /// Whether the tool is started in this mode. Its files may still [rule that out](Self::allows).
    pub(crate) fn is_given(
        &self,
        profile: &Profile,
        args: &[String],
        env: &[(OsString, OsString)],
    ) -> bool {
        let holds_options =
            |name: &OsString| any_matches(&profile.option_variables, name.as_encoded_bytes());
        let mut variables = env.iter().filter(|(name, _)| holds_options(name));
        let is_required = |(index, arg): (usize, &String)| {
            let is_value =
                args[..index].last().is_some_and(|it| profile.value_options.contains(it));
            !is_value && any_matches(&self.with, arg)
        };
        profile.has_any(&self.subcommands, args)
            && (self.with.is_empty() || args.iter().enumerate().any(is_required))
            && self.allows_options(&args.join(" "))
            && variables.all(|(_, value)| self.allows_options(&value.to_string_lossy()))
    }

    /// Whether the text of one of the tool's `option_files` leaves it in this mode.
    pub(crate) fn allows(&self, profile: &Profile, text: &[u8]) -> bool {
        self.allows_options(&profile.options_in_file(&String::from_utf8_lossy(text)))
    }

    fn allows_options(&self, text: &str) -> bool {
        text.split(|c: char| c.is_whitespace() || "\"',[]=:".contains(c)).all(|word| {
            // Any letter after a single dash may be an option, as in `-xsv`.
            let bundle = word.strip_prefix('-').filter(|rest| !rest.starts_with('-'));
            let mut letters = bundle.unwrap_or_default().chars();
            let is_listed = self.options.is_empty() || any_matches(&self.options, word);
            (is_listed || !word.starts_with('-'))
                && !any_matches(&self.unless, word)
                && !letters.any(|letter| any_matches(&self.unless, format!("-{letter}")))
        })
    }
}
