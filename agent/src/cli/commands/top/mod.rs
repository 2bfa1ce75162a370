//! `onemac top`: a live view of the cluster in the terminal, with keys for the most common operator
//! commands.
//!
//! The UI thread never blocks on the agent: one thread polls the agent, and each command runs on
//! its own thread. Key handling is in `board` and rendering is in `view`. Neither depends on a real
//! terminal.

mod board;
mod view;

use std::io::{self, IsTerminal};
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use ratatui::backend::TermionBackend;
use ratatui::layout::Rect;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead;
use ratatui::termion::raw::IntoRawMode;
use ratatui::termion::screen::IntoAlternateScreen;
use ratatui::{Terminal, TerminalOptions, Viewport};

use self::board::{Board, KeyAction};
use super::{admin, inspect};
use crate::control::messages::{CommandRequest, Status};
use crate::observe::events::Event;
use crate::observe::history::{self, History};
use crate::observe::traffic::{Rates, Traffic};
use crate::util::error::{Failure, Result};

/// Interval at which the agent is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum delay before a terminal resize or a signal is noticed.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// The area to draw in if the terminal does not know its size.
const SERIAL_CONSOLE: Rect = Rect::new(0, 0, 80, 24);

/// Messages from the background threads to the UI thread.
enum UiMessage {
    Key(Key),
    Status(Box<Result<Status>>, Option<Rates>),
    Events(Vec<Event>),
    History(History),
    /// Result of a command.
    CommandResult(String),
}

/// Set when a termination signal is received.
static SHOULD_EXIT: AtomicBool = AtomicBool::new(false);

/// Runs `onemac top`.
pub fn top(run_dir: &Path) -> Result<()> {
    // Query the agent before taking over the terminal, so that a missing agent is reported as a
    // normal error message.
    let status: Status = inspect::query(run_dir, "/status")?;
    if !is_interactive_terminal() {
        return Err(Failure::failed(
            "`onemac top` needs an interactive terminal (TERM is unset or `dumb`, or input or \
             output is redirected); use `onemac status` instead",
        ));
    }

    let colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let mut board = Board::new(status, colours);
    board.is_utf8 = locale_is_utf8();

    spawn_signal_waiter();
    let (sender, messages) = mpsc::channel();
    spawn_agent_poller(run_dir.to_owned(), sender.clone());
    spawn_history_poller(run_dir.to_owned(), sender.clone());
    spawn_key_reader(sender.clone());

    catch_panic(|| show(&mut board, &messages, &sender, run_dir))
}

fn locale_is_utf8() -> bool {
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|value| !value.is_empty());

    locale.is_some_and(|name| name.to_lowercase().replace('-', "").contains("utf8"))
}

fn is_interactive_terminal() -> bool {
    let is_capable = std::env::var_os("TERM").is_some_and(|term| term != "dumb");
    is_capable && io::stdout().is_terminal() && io::stdin().is_terminal()
}

/// Runs the UI, and turns a panic into an error.
fn catch_panic(run_ui: impl FnOnce() -> io::Result<()>) -> Result<()> {
    // Save the panic message, which would otherwise disappear with the alternate screen.
    static PANIC: Mutex<String> = Mutex::new(String::new());
    panic::set_hook(Box::new(|panic| {
        if let Ok(mut text) = PANIC.lock() {
            *text = panic.to_string();
        }
    }));

    // The terminal is restored when this returns, even after a panic.
    match panic::catch_unwind(AssertUnwindSafe(run_ui)) {
        Ok(result) => result.map_err(|e| failed!("cannot write to the terminal: {e}")),
        Err(_) => {
            let text = PANIC.lock().map(|text| text.clone()).unwrap_or_default();
            Err(failed!(
                "`onemac top` crashed (the agent is not affected): {text}"
            ))
        }
    }
}

/// Turns termination signals into a normal exit, which restores the terminal. Call it before any
/// other thread is started, because they must inherit the blocked signals.
fn spawn_signal_waiter() {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGHUP, Signal::SIGINT]);
    // Neither call can fail with valid signals.
    let _ = signals.thread_block();

    thread::spawn(move || {
        let _ = signals.wait();
        SHOULD_EXIT.store(true, Ordering::Relaxed);
    });
}

fn spawn_agent_poller(run_dir: PathBuf, sender: Sender<UiMessage>) {
    thread::spawn(move || {
        let mut traffic = Traffic::default();
        let mut last_id = 0;
        loop {
            let path = format!("/events?after={last_id}&wait=false");
            let events: Vec<Event> = inspect::query(&run_dir, &path).unwrap_or_default();
            last_id = events.last().map_or(last_id, |event| event.id);
            if sender.send(UiMessage::Events(events)).is_err() {
                return;
            }

            let status = inspect::sorted_status(&run_dir);
            let rates = status.as_ref().ok().and_then(|status| traffic.read(status));
            let message = UiMessage::Status(Box::new(status), rates);
            if sender.send(message).is_err() {
                return;
            }

            thread::sleep(POLL_INTERVAL);
        }
    });
}

fn spawn_history_poller(run_dir: PathBuf, sender: Sender<UiMessage>) {
    thread::spawn(move || {
        loop {
            if let Ok(history) = inspect::query(&run_dir, "/history")
                && sender.send(UiMessage::History(history)).is_err()
            {
                return;
            }
            thread::sleep(history::REFRESH_INTERVAL);
        }
    });
}

fn spawn_key_reader(sender: Sender<UiMessage>) {
    thread::spawn(move || {
        for key in io::stdin().keys().map_while(io::Result::ok) {
            if sender.send(UiMessage::Key(key)).is_err() {
                return;
            }
        }

        // Standard input is closed, so exit.
        SHOULD_EXIT.store(true, Ordering::Relaxed);
    });
}

fn spawn_command(request: CommandRequest, run_dir: PathBuf, sender: Sender<UiMessage>) {
    thread::spawn(move || {
        let reply = admin::send(&run_dir, "/order", &request);
        let text = reply.unwrap_or_else(|error| error.to_string());
        sender.send(UiMessage::CommandResult(text))
    });
}

fn show(
    board: &mut Board,
    messages: &Receiver<UiMessage>,
    sender: &Sender<UiMessage>,
    run_dir: &Path,
) -> io::Result<()> {
    let screen = io::stdout().into_raw_mode()?.into_alternate_screen()?;
    let viewport = match ratatui::termion::terminal_size()? {
        (0, _) | (_, 0) => Viewport::Fixed(SERIAL_CONSOLE),
        _ => Viewport::Fullscreen,
    };
    let mut terminal =
        Terminal::with_options(TermionBackend::new(screen), TerminalOptions { viewport })?;

    while !SHOULD_EXIT.load(Ordering::Relaxed) {
        // `draw` re-reads the terminal size on every call.
        terminal.draw(|frame| view::draw(frame, board))?;

        match messages.recv_timeout(REDRAW_INTERVAL) {
            Ok(UiMessage::Status(status, rates)) => board.update(*status, rates),
            Ok(UiMessage::Events(events)) => board.push_events(events),
            Ok(UiMessage::History(history)) => board.history = history,
            Ok(UiMessage::CommandResult(text)) => board.set_message(text),
            Ok(UiMessage::Key(key)) => match board.handle_key(key) {
                None => {}
                Some(KeyAction::Quit) => break,
                Some(KeyAction::Execute(request)) => {
                    spawn_command(request, run_dir.to_owned(), sender.clone());
                }
            },
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(())
}
