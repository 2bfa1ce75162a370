//! Examines a command's files on a separate thread. They may be on a mount that hangs, which must
//! hold up only the command that needs them.

use std::thread;

use tokio::sync::oneshot::{Receiver, channel};

use super::{Exposure, runs_as_root};
use crate::failure::{Cause, CommandError, io_text};
use crate::launch::command_path;

/// Decides before each run of one command whether it may start. Uses at most one thread at a time.
#[derive(Debug, Default)]
pub(crate) struct Examiner {
    unfinished: Option<Receiver<Option<Exposure>>>,
}

impl Examiner {
    /// Fails if the command would run as root although another user can change it. Drop the future
    /// to give up waiting.
    pub(crate) async fn approve(
        &mut self,
        command: &[String],
        user: Option<&str>,
    ) -> Result<(), Cause> {
        if !runs_as_root(user) {
            return Ok(());
        }

        // The files may have changed since an earlier run gave up, so that result is not used.
        if let Some(earlier) = &mut self.unfinished {
            let _ = earlier.await;
            self.unfinished = None;
        }

        let result = self.unfinished.insert(start(command)?).await;
        self.unfinished = None;

        match result {
            Ok(None) => Ok(()),
            Ok(Some(exposure)) => Err(Cause::Command(CommandError::Refused {
                file: exposure.file,
            })),
            Err(_) => Err(Cause::Setup("cannot examine the command's files".into())),
        }
    }
}

fn start(command: &[String]) -> Result<Receiver<Option<Exposure>>, Cause> {
    let (report, result) = channel();
    let command = command.to_vec();

    let examine = move || {
        let _ = report.send(Exposure::of(&command, &command_path(None)));
    };
    thread::Builder::new()
        .name("examiner".into())
        .spawn(examine)
        .map_err(|error| Cause::Setup(format!("cannot start the command: {}", io_text(&error))))?;
    Ok(result)
}
