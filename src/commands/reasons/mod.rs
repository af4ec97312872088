//! Why an answer is not recorded, not shared or not replayed. `evalmesh run -v` prints these.

pub(super) mod all_files_run;
pub(super) mod doubt;
pub(super) mod no_part;
pub(super) mod unrecordable;
pub(super) mod unreplayable;
