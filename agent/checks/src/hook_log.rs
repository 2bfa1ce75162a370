//! Copies the output of a hook to the agent's log. Scripts often print an error and still exit with
//! status 0.

use std::fs::File;
use std::io::Read;

use tokio::net::unix::pipe::Receiver;

use crate::failure::{MAX_EXCERPT_LEN, excerpt};
use crate::spare_reader::SpareReader;

/// Maximum number of lines that are logged for one run of a hook.
const MAX_LINES: usize = 200;

/// The log of one run of a hook. An unfinished last line is logged when this is dropped.
#[derive(Debug)]
pub(crate) struct HookLog {
    hook: String,
    line: Vec<u8>,
    count: usize,
}

impl HookLog {
    /// `hook` is the name with which each line starts.
    pub(crate) fn new(hook: String) -> Self {
        HookLog {
            hook,
            line: Vec::new(),
            count: 0,
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte == b'\n' || self.line.len() == MAX_EXCERPT_LEN {
                self.flush();
            }
            if byte != b'\n' {
                self.line.push(byte);
            }
        }
    }

    /// Logs the output of the hook's background processes, and leaves what exceeds the limit to
    /// `spare`.
    pub(crate) fn follow(mut self, output: Receiver, spare: SpareReader) {
        let Ok(mut pipe) = output.into_blocking_fd().map(File::from) else {
            return;
        };

        // The agent's memory is locked, so the stack is kept small.
        let thread = std::thread::Builder::new()
            .name("hook-output".into())
            .stack_size(128 << 10);
        let spawned = thread.spawn(move || {
            self.copy_from(&mut pipe);
            drop(spare);
        });
        if let Err(error) = spawned {
            tracing::warn!("cannot read the output of a hook's background processes: {error}");
        }
    }

    /// Logs the data from a pipe until it is closed or the limit is reached.
    fn copy_from(&mut self, pipe: &mut File) {
        let mut buffer = [0; 4096];
        while self.count <= MAX_LINES
            && let Ok(length @ 1..) = pipe.read(&mut buffer)
        {
            self.add(&buffer[..length]);
        }
    }

    fn flush(&mut self) {
        let line = excerpt(&std::mem::take(&mut self.line));
        if line.is_empty() || self.count > MAX_LINES {
            return;
        }

        self.count += 1;
        if self.count > MAX_LINES {
            tracing::info!(
                "{}: the output after {MAX_LINES} lines is not logged",
                self.hook
            );
        } else {
            tracing::info!("{}: {line}", self.hook);
        }
    }
}

impl Drop for HookLog {
    fn drop(&mut self) {
        self.flush();
    }
}
