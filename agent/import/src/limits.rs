//! Limits on the input of an import. They are far above the size of real files, and keep time and
//! memory bounded.

use crate::notes::{ImportErrors, Note};

/// Maximum size of all input files together, in bytes.
pub const MAX_INPUT_BYTES: usize = 4 << 20;
/// Maximum number of files that are included, counting each time that a file is included.
pub const MAX_INCLUDED_FILES: usize = 1000;
/// Maximum nesting depth of `include`.
pub const MAX_INCLUDE_DEPTH: usize = 16;
/// Maximum nesting depth of blocks. A valid file needs five levels.
pub(crate) const MAX_BLOCK_DEPTH: usize = 32;
/// Maximum number of VRRP instances on a node.
pub(crate) const MAX_INSTANCES: usize = 256;
/// Maximum number of lines of all nodes together, after parameters and repetitions have been
/// expanded.
pub(crate) const MAX_LINES: usize = 200_000;
/// Maximum number of virtual and real servers of all nodes together, after address ranges have been
/// expanded.
const MAX_SERVERS: usize = 200_000;
/// Maximum amount of text that the expansion may handle, including intermediate results.
const MAX_WORK_BYTES: usize = 32 << 20;
/// The work that a line costs in addition to its length.
const LINE_OVERHEAD_BYTES: usize = 32;

/// What an import has used so far.
#[derive(Default)]
pub(crate) struct Usage {
    work_bytes: usize,
    lines: usize,
    line_bytes: usize,
    servers: usize,
}

impl Usage {
    /// Accounts for an intermediate line of this length, which was produced from the line with this
    /// number.
    pub(crate) fn add_work(&mut self, number: usize, length: usize) -> Result<(), ImportErrors> {
        self.work_bytes += length + LINE_OVERHEAD_BYTES;
        ensure(self.work_bytes <= MAX_WORK_BYTES, number, || {
            format!(
                "expanding the parameters, repetitions and `@` conditions up to this line takes \
                 more than {} MiB",
                MAX_WORK_BYTES >> 20
            )
        })
    }

    /// Accounts for a line of the result.
    pub(crate) fn add_line(&mut self, number: usize, length: usize) -> Result<(), ImportErrors> {
        self.lines += 1;
        self.line_bytes += length;

        let is_within = self.lines <= MAX_LINES && self.line_bytes <= MAX_INPUT_BYTES;
        ensure(is_within, number, || {
            format!(
                "the input expands to more than {MAX_LINES} lines or {} MiB",
                MAX_INPUT_BYTES >> 20
            )
        })
    }

    /// Accounts for virtual or real servers, and returns whether they are within the limit.
    pub(crate) fn add_servers(&mut self, count: usize) -> bool {
        self.servers = self.servers.saturating_add(count);
        self.servers <= MAX_SERVERS
    }

    /// Fails if [`Self::add_servers`] has reached the limit while this line was read.
    pub(crate) fn check_servers(&self, number: usize) -> Result<(), ImportErrors> {
        ensure(self.servers <= MAX_SERVERS, number, || {
            format!("the input expands to more than {MAX_SERVERS} virtual and real servers")
        })
    }
}

/// Refuses the input, with the given reason, unless it is within a limit.
pub(crate) fn ensure(
    is_within: bool,
    line: usize,
    reason: impl FnOnce() -> String,
) -> Result<(), ImportErrors> {
    if is_within {
        return Ok(());
    }

    let what = format!(
        "{}, which is the limit. Check that this is the right file, or import it in parts",
        reason()
    );
    Err(ImportErrors::one(Note::new(line, what)))
}
