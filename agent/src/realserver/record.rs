//! Steps that `apply` has made, so that `clean` takes back these and no others.

use std::collections::BTreeMap;

use super::plan::Step;
use crate::storage::kernel_objects::Remembered;

/// The steps of each service.
pub type Record = Remembered<BTreeMap<String, Vec<Step>>>;

impl Record {
    /// Whether a service has this step.
    pub fn has(&self, step: &Step) -> bool {
        self.value.values().any(|steps| steps.contains(step))
    }
}
