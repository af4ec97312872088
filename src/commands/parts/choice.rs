//! Decides which programs of a command are parts, and notes why the others run plainly.

use std::os::fd::RawFd;
use std::path::Path;

use super::message::Begin;
use super::{Known, Parts};
use crate::commands::config::part::{PartKind, PartRule};
use crate::commands::config::profile::{Profile, Profiles};
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::compile::Given;
use crate::memo::entry::Key;
use crate::observe::{NoStandIn, Program};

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
        let name = program.path.to_string_lossy();
        let Some(rule) = Profiles::part_rule(&own, launchers, &program.path, &args) else {
            let mut rules = own.iter().flat_map(|profile| profile.parts.iter());
            let is_compiler = rules.any(|rule| rule.kind == PartKind::Compiler);
            if self.current > 1 && is_compiler {
                let line = format!("{name} {}", args.join(" "));
                self.store.decline(line, Unrecordable::NoPart(NoPart::Arguments));
            }
            return;
        };
        known.is_in_leaf = rule.kind == PartKind::Test || rule.never.is_some();

        let hash = args.iter().fold(Key::new("part").with(&*name), Key::with).finish();
        // The command itself is cached as a whole.
        if self.current <= 1 {
            return;
        }
        let line = format!("{name} {}", args.join(" "));
        if self.cheap.contains(hash) {
            return self.store.decline(line, Unrecordable::NoPart(NoPart::TooQuick));
        }
        let given = Given::of(rule, &args, &program.env, &self.question.dirs);
        let objection = match (&rule.never, given.unknown) {
            (Some(why), _) => Unrecordable::NoPart(NoPart::Never(why.clone())),
            (_, Some(what)) => Unrecordable::NotUnderstood(what),
            _ if rule.kind == PartKind::Test && known.forks != Some(1) => {
                Unrecordable::NoPart(NoPart::ForeignRunner)
            }
            _ if program.args.iter().any(|arg| arg.to_str().is_none()) => {
                Unrecordable::NoPart(NoPart::NotText)
            }
            _ => {
                known.rule = Some((rule, hash));
                self.expected.insert(self.current, line);
                return;
            }
        };
        self.store.decline(line, objection);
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

    /// The setting by which a nested run may believe other nodes than the outer command does.
    pub(super) fn own_trust(&self, begin: &Begin) -> Option<&'static str> {
        const ACCEPT: &str = "EVALMESH_ACCEPT";
        let accept = begin.env.iter().find(|(name, value)| name == ACCEPT && !value.is_empty());
        if accept.is_some_and(|(_, value)| Some(value) != self.question.variable(ACCEPT)) {
            return Some(ACCEPT);
        }
        let named = begin.terms.data_dir.as_deref()?;
        let is_inherited = self.question.variable("EVALMESH_DATA").is_some_and(|it| it == named);
        let real = |dir: &Path| dir.canonicalize().ok();
        let is_same = real(&begin.cwd.join(named)) == real(&self.store.cache.data_dir);
        (!is_inherited && !is_same).then_some("another data directory")
    }

    /// Notes why the stand-in of a process does not come.
    pub(super) fn note_no_stand_in(&mut self, process: usize, why: NoStandIn) {
        if let Some(line) = self.expected.remove(&process) {
            self.store.decline(line, Unrecordable::NoPart(NoPart::NoStandIn(why)));
        }
    }

    /// Notes the parts for which the observer has not even tried a stand-in.
    pub(super) fn note_missing_stand_ins(&mut self) {
        // After the loss of the node, none was wanted.
        while self.store.lost.is_none()
            && let Some(process) = self.expected.keys().next().copied()
        {
            self.note_no_stand_in(process, NoStandIn::NoLoader);
        }
    }
}

/// Why a program must not run under its stand-in, which has these `unwatched` descriptors.
pub(super) fn objection(rule: &PartRule, begin: &Begin, unwatched: &[RawFd]) -> Option<NoPart> {
    if unwatched.contains(&0) {
        return Some(NoPart::Stdin);
    }
    if !unwatched.is_empty() && !rule.ignores_descriptors {
        return Some(NoPart::Descriptors);
    }
    if begin.terms.may_read_own_output {
        return Some(NoPart::OwnOutput);
    }
    let is_own_code = matches!(rule.kind, PartKind::Test | PartKind::Script);
    (begin.is_leader && is_own_code).then_some(NoPart::GroupLeader)
}
