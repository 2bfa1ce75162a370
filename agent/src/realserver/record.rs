//! Records the steps that `apply` has performed, so that `clean` reverts exactly those.

use std::collections::BTreeMap;

use super::plan::Step;
use crate::storage::boot_file::BootFile;

/// The applied steps, keyed by service.
pub type Record = BootFile<BTreeMap<String, Vec<Step>>>;

impl Record {
    /// Returns whether any service has recorded this step.
    pub fn has(&self, step: &Step) -> bool {
        self.value.values().any(|steps| steps.contains(step))
    }
}
