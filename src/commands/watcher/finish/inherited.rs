//! Makes a command depend on the sources of the generated files that it used.
//!
//! Say `cargo build` compiled `src/main.rs` to `target/debug/app`, and a later script runs that
//! binary. The script never reads the source, but its cached result must not outlive an edit of it.
//! So the script inherits the inputs of `cargo build`, the binary's *producer*. The *history*, a
//! local file for each project, remembers these inputs with their fingerprints (hashes).

use std::collections::HashMap;

use crate::commands::history::{Input, NO_MTIME};
use crate::commands::rules;
use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::{Exposure, Watcher};
use crate::id::Digest;
use crate::tools::Dependency;
use crate::tools::state;

impl Watcher<'_> {
    /// Adds the inputs inherited from producers, called *sources* below. Fails if one has changed
    /// since its producer ran and the command may have used a stale generated file.
    pub(super) fn add_inherited_inputs(&self, inputs: &mut Vec<Input>) -> Result<(), Unrecordable> {
        let direct_inputs: HashMap<&Dependency, &Input> =
            inputs.iter().map(|input| (&input.dependency, input)).collect();
        // Each distinct input, with the modification time of the newest file generated from it.
        let mut inherited: HashMap<(&Dependency, Digest), (&Input, i64)> = HashMap::new();
        for (command_number, producer) in &self.producers {
            // `input_count` is how many inputs the producer had accessed when it wrote the files.
            for input in self.history.inputs(*command_number, producer.input_count) {
                let key = (&input.dependency, input.fingerprint);
                let (_, newest_output_mtime) =
                    inherited.entry(key).or_insert((input, producer.newest_output_mtime));
                *newest_output_mtime = producer.newest_output_mtime.max(*newest_output_mtime);
            }
        }
        let mut additional = Vec::new();
        for (source, newest_output_mtime) in inherited.into_values() {
            // The local path of the source. For a listing, `display_path` strips the exclusions.
            let path = self.dirs.path(state::display_path(&source.dependency.name));
            if let Some(direct) = direct_inputs.get(&source.dependency) {
                // The command accessed the source too. If the source has changed, the command is
                // assumed to have regenerated the files, provided that the timestamp revealed the
                // change. A source that an earlier command generated, such as `config.h`, is
                // assumed to have got a fresh timestamp then.
                let may_be_missed = direct.fingerprint != source.fingerprint
                    && !self.generated_files.contains(&path);
                if may_be_missed && !self.is_change_noticed(source, direct, newest_output_mtime) {
                    return Err(Unrecordable::MtimeNotNewer(path));
                }
                continue;
            }
            // The command never accessed the source, so it cannot have noticed a change.
            if self.dirs.fingerprint(&source.dependency) != source.fingerprint {
                return Err(Unrecordable::UncheckedSource(path));
            }
            additional.push(source.clone());
        }
        inputs.extend(additional);
        Ok(())
    }

    /// Whether the command's tools notice by its timestamp that a source changed from `old` to
    /// `new`. Times are in microseconds.
    ///
    /// The source must be newer than the outputs built from `old`. For a tool that stores whole
    /// seconds, as Python's bytecode cache does, it must also be from a later second than `old`.
    /// Any tool may be like that, unless it is known to be exact and the source was read again.
    fn is_change_noticed(&self, old: &Input, new: &Input, newest_output_mtime: i64) -> bool {
        // Tools notice a deleted file or a changed listing without a timestamp.
        if new.modified == NO_MTIME {
            return true;
        }
        let second = |source: &Input| source.modified.div_euclid(1_000_000);
        let is_later_second = old.modified == NO_MTIME || second(new) > second(old);
        let index = self.accessed_index.get(&self.dirs.path(&new.dependency.name));
        let was_read = index.is_some_and(|&it| self.accessed[it].exposure == Exposure::Content);
        new.modified > newest_output_mtime
            && (is_later_second || was_read && rules::compare_exact_times(&self.programs))
    }
}
