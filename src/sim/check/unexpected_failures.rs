//! Reports the operations that failed although no fault was injected. The simulator collects their
//! descriptions during the run.

use super::{Check, Phase};

pub(super) const CHECK: Check = Check {
    name: "nothing sound refuses",
    phase: Phase::Safety,
    about: "disk operations fail only after a disk fault, and every message can be encoded \
            in the protocol of its receiver",
    run: |history| history.unexpected_failures.clone(),
};
