//! UI state of `onemac top`, and the key handling that updates it.

use ratatui::termion::event::Key;

use crate::control::messages::{AdminCommand, CommandRequest, Host, Status};
use crate::observe::events::Event;
use crate::observe::history::History;
use crate::observe::traffic::Rates;
use crate::util::error::Result;

/// Maximum number of events to keep.
const MAX_EVENTS: usize = 100;

pub struct Board {
    /// Most recent status received from the agent.
    pub status: Status,
    /// Packet rates on this host's service interface, or `None` until two samples have been taken.
    pub rates: Option<Rates>,
    pub history: History,
    /// Recent events, oldest first.
    pub events: Vec<Event>,
    /// Error from the latest status request, if it failed.
    pub status_error: Option<String>,
    /// Index of the selected host, to which commands apply.
    pub selected: usize,
    pub mode: Mode,
    /// Result of the last command.
    pub message: Option<String>,
    pub colours: bool,
    /// Whether the terminal can show characters beyond ASCII.
    pub is_utf8: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    Watching,
    /// The user is typing a weight.
    EditingWeight(String),
    /// A command is waiting for confirmation.
    Confirming(String, CommandRequest),
}

/// Action requested by a key press.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyAction {
    Quit,
    Execute(CommandRequest),
}

impl Board {
    pub fn new(status: Status, colours: bool) -> Self {
        let selected = status
            .hosts
            .iter()
            .position(|host| host.name == status.host)
            .unwrap_or(0);

        Board {
            status,
            rates: None,
            history: History::default(),
            events: Vec::new(),
            status_error: None,
            selected,
            mode: Mode::Watching,
            message: None,
            colours,
            is_utf8: false,
        }
    }

    pub fn update(&mut self, status: Result<Status>, rates: Option<Rates>) {
        self.rates = rates;

        match status {
            Ok(status) => {
                let name = self.host().map(|host| host.name.clone());
                self.selected = status
                    .hosts
                    .iter()
                    .position(|host| Some(&host.name) == name.as_ref())
                    .unwrap_or(0);
                self.status = status;
                self.status_error = None;
            }
            Err(error) => self.status_error = Some(error.to_string()),
        }
    }

    /// Appends new events, keeping only as many as a screen can show.
    pub fn push_events(&mut self, events: Vec<Event>) {
        self.events.extend(events);
        let surplus = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..surplus);
    }

    pub fn set_message(&mut self, text: String) {
        self.message = Some(text);
    }

    /// Returns the selected host.
    pub fn host(&self) -> Option<&Host> {
        self.status.hosts.get(self.selected)
    }

    pub fn handle_key(&mut self, key: Key) -> Option<KeyAction> {
        if key == Key::Ctrl('c') {
            return Some(KeyAction::Quit);
        }

        match std::mem::replace(&mut self.mode, Mode::Watching) {
            Mode::Watching => self.command(key),
            Mode::EditingWeight(typed) => {
                self.edit_weight(typed, key);
                None
            }
            Mode::Confirming(_, request) if key == Key::Char('y') => {
                Some(KeyAction::Execute(request))
            }
            Mode::Confirming(..) => None,
        }
    }

    /// Applies a key to the weight typed so far. Editing goes on unless the key submits or cancels.
    fn edit_weight(&mut self, mut typed: String, key: Key) {
        match key {
            Key::Char(digit @ '0'..='9') if typed.len() < 3 => typed.push(digit),
            Key::Backspace => {
                typed.pop();
            }
            Key::Char('\n') => {
                self.submit_weight(&typed);
                return;
            }
            Key::Esc | Key::Char('q') => return,
            _ => {}
        }
        self.mode = Mode::EditingWeight(typed);
    }

    fn command(&mut self, key: Key) -> Option<KeyAction> {
        self.message = None;
        let last = self.status.hosts.len().saturating_sub(1);

        match key {
            Key::Char('q') | Key::Esc => return Some(KeyAction::Quit),
            Key::Up | Key::Char('k') => self.selected = self.selected.saturating_sub(1),
            Key::Down | Key::Char('j') => self.selected = (self.selected + 1).min(last),
            Key::Home => self.selected = 0,
            Key::End => self.selected = last,
            Key::Char('d') => self.request_confirmation(
                |host| {
                    format!("Drain {host}? New clients go to other hosts; connections are kept.")
                },
                AdminCommand::Drain { service: None },
            ),
            Key::Char('r') => self.request_confirmation(
                |host| format!("Resume {host}? It will accept new clients again."),
                AdminCommand::Resume { service: None },
            ),
            Key::Char('w') => self.mode = Mode::EditingWeight(String::new()),
            _ => {}
        }
        None
    }

    fn submit_weight(&mut self, typed: &str) {
        match typed.parse() {
            Ok(weight @ 0..=100) => self.request_confirmation(
                |host| format!("Set the weight of {host} to {weight}? Clients will be rebalanced."),
                AdminCommand::Weight { weight },
            ),
            _ => self.set_message(format!(
                "the weight must be a number from 0 to 100, not `{typed}`"
            )),
        }
    }

    fn request_confirmation(
        &mut self,
        question: impl FnOnce(&str) -> String,
        command: AdminCommand,
    ) {
        let Some(host) = self.host() else {
            return;
        };

        let request = CommandRequest {
            host: Some(host.name.clone()),
            command,
        };
        self.mode = Mode::Confirming(question(&host.name), request);
    }
}
