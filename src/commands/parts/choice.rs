//! Decides which programs of a command are parts, and notes why the others run plainly.

use std::os::fd::RawFd;

use super::message::Begin;
use super::{Known, Parts};
use crate::commands::config::part::{PartKind, PartRule};
use crate::commands::config::profile::{Profile, Profiles};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::compile::Given;
use crate::memo::entry::Key;
use crate::observe::Program;

impl<'a> Parts<'a, '_> {
    /// Gives the current process the rule by which the program that it has started is a part.
    /// `launchers` are the profiles of the program that it ran before.
    pub(super) fn choose_rule(
        &mut self,
        known: &mut Known<'a>,
        program: &Program,
        launchers: &[&'a Profile],
    ) {
        let args = program.args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
        let args: Vec<_> = args.collect();
        let own = self.whole.profiles();
        let Some(rule) = Profiles::part_rule(&own, launchers, &program.path, &args) else { return };
        known.is_in_leaf = rule.kind == PartKind::Test || rule.never.is_some();

        let name = program.path.to_string_lossy();
        let hash = args.iter().fold(Key::new("part").with(&*name), Key::with).finish();
        // The command itself is cached as a whole.
        if self.current <= 1 || self.cheap.contains(hash) {
            return;
        }
        let line = format!("{name} {}", args.join(" "));
        let given = Given::of(rule, &args, &program.env, &self.question.dirs);
        let objection = match (&rule.never, given.unknown) {
            (Some(why), _) => Unrecordable::NoPart(why.clone()),
            (_, Some(what)) => Unrecordable::NotUnderstood(what),
            _ if rule.kind == PartKind::Test && known.forks != Some(1) => {
                no_part("another program runs its runner, and may set time limits or retry")
            }
            _ => {
                known.rule = Some((rule, hash));
                self.expected.insert(self.current, line);
                return;
            }
        };
        self.store.uncached.push((line, objection));
    }

    /// The rule for the command of a nested `evalmesh run`.
    pub(super) fn rule_of_nested(&self, begin: &Begin) -> PartRule {
        let (program, args) = (begin.cwd.join(&begin.program), begin.argv.get(1..).unwrap_or(&[]));
        let named = self.question.project.profiles().of(&[&program.to_string_lossy()], args);
        let own = named.into_iter().map(|(profile, _)| profile);
        let own: Vec<_> = own.filter(|profile| profile.identifies(&program)).collect();
        let rule = Profiles::part_rule(&own, &[], &program, args);
        rule.filter(|rule| rule.never.is_none()).cloned().unwrap_or_default()
    }

    /// Notes the parts whose stand-ins have not appeared.
    pub(super) fn note_missing_stand_ins(&mut self) {
        let why = "it cannot be redirected: it is static, traced or confined, or has tight limits";
        let missing = std::mem::take(&mut self.expected).into_values();
        if !self.store.is_lost {
            self.store.uncached.extend(missing.map(|line| (line, no_part(why))));
        }
    }
}

/// Why a program must not run under its stand-in, which has these `unwatched` descriptors.
pub(super) fn objection(
    rule: &PartRule,
    begin: &Begin,
    unwatched: &[RawFd],
) -> Option<Unrecordable> {
    if unwatched.contains(&0) {
        return Some(no_part("its standard input is a pipe or a file"));
    }
    if !unwatched.is_empty() && !rule.ignores_descriptors {
        return Some(no_part("it inherits open files beside the standard streams"));
    }
    if begin.terms.may_read_own_output {
        return Some(no_part("its output goes to a file that it may read"));
    }
    let is_own_code = matches!(rule.kind, PartKind::Test | PartKind::Script);
    (begin.is_leader && is_own_code).then(|| no_part("it leads a process group"))
}

fn no_part(why: &str) -> Unrecordable {
    Unrecordable::NoPart(why.to_owned())
}
