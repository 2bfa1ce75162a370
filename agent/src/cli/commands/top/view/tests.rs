//! Tests of the rendered screen in the states that an operator is likely to see.

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::termion::event::Key;
use serde_json::{Value, json};

use super::super::board::KeyAction;
use super::*;
use crate::control::messages::{AdminCommand, CommandRequest};
use crate::observe::events::{Events, Kind, NewEvent};
use crate::observe::history::History;
use crate::observe::traffic::Rates;
use crate::util::error::Failure;

/// Returns the status of a three-host cluster as seen by `ns1`. `edit` modifies it into the state
/// under test.
fn status(edit: impl FnOnce(&mut Value)) -> Status {
    let host = |name: &str, slices: u32| {
        json!({ "name": name, "state": "serving", "alive": true, "weight": 1, "heard_ms": 40,
                "slices": { "default": slices }, "packets_per_second": { "default": slices } })
    };
    let mut status = json!({
        "cluster": "ns-ams", "host": "ns1", "state": "serving", "view": { "id": "234cd0c7", "agreed": true },
        "lease_ms": 624, "hosts": [host("ns1", 342), host("ns2", 341), host("ns3", 341)],
        "services": [{ "name": "default", "mode": "shared", "owned": 342, "moving": 0, "healthy": true }],
        "problems": [], "incarnation": 1, "run": 1, "definition": "01020304", "staged": null, "moving": [],
        "slices": 1024, "mac": "02:bf:c0:00:02:35", "vips": ["192.0.2.53", "2001:db8::53"]
    });
    edit(&mut status);
    serde_json::from_value(status).unwrap()
}

fn set_warning(status: &mut Value, what: &str, advice: &str) {
    status["warnings"] = json!([{ "code": "host-down", "what": what, "do": advice }]);
}

fn screen(board: &Board, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, board)).unwrap();
    let buffer = terminal.backend().buffer();
    let row = |y| {
        (0..width)
            .map(|x| buffer[(x, y)].symbol())
            .collect::<String>()
            .trim_end()
            .to_owned()
    };
    (0..height).map(row).collect()
}

/// Renders an 80x24 screen, asserts that it contains all of `words`, and returns it.
fn assert_shows(board: &Board, words: &[&str]) -> String {
    let text = screen(board, 80, 24).join("\n");
    for word in words {
        assert!(
            text.contains(word),
            "{word:?} is not on the screen:\n{text}"
        );
    }
    assert!(text.is_ascii(), "{text}");
    text
}

#[test]
fn reduced_share_has_its_reason() {
    let status = status(|status| {
        let share = json!({ "percent": 42, "reason": "load" });
        status["hosts"][1]["services"]["default"] = json!({ "eligible": true, "healthy": true, "check": "unchecked", "moving": 0, "reduced_share": share });
    });
    assert_shows(&Board::new(status, false), &["overload 42 %"]);
}

#[test]
fn hammered_host_stands_out() {
    let status = status(|status| {
        status["hosts"][1]["services"]["default"] = json!({ "eligible": true, "healthy": true, "check": "unchecked", "moving": 0, "overload": { "loss_percent": 62 } });
    });
    let mut board = Board::new(status, false);
    board.history = History::example(&[("ns1", &[0.0, 9.0]), ("ns2", &[9.0, 830.0])]);

    assert_shows(
        &board,
        &[
            "_.  342 at 01:00",
            ".#  830 at 01:00",
            "overloaded (62 % lost)",
        ],
    );

    board.is_utf8 = true;
    let text = screen(&board, 80, 24).join("\n");
    assert!(text.contains("▁▇  830 at 01:00"), "{text}");

    for (width, height) in [(40, 8), (40, 18), (300, 100)] {
        screen(&board, width, height);
    }
}

#[test]
fn healthy_cluster() {
    let text = assert_shows(
        &Board::new(status(|_| {}), false),
        &["no warnings", "q quit"],
    );
    let lines: Vec<&str> = text.lines().take(8).collect();
    assert_eq!(
        lines,
        [
            "OK: clients go to ns1, ns2 and ns3 (no health check)",
            "cluster ns-ams  VIP 192.0.2.53, 2001:db8::53",
            "host    ns1  serving 33 % of the clients",
            "",
            "  HOST  ROLE    CLIENTS  PACKETS/S  HEALTH           WEIGHT  LAST SEEN",
            "> ns1   active   33.4 %        342  no health check       1          -",
            "  ns2   active   33.3 %        341  no health check       1      40 ms",
            "  ns3   active   33.3 %        341  no health check       1      40 ms",
        ]
    );
    assert_eq!(text.matches("  ns2 ").count(), 1, "{text}");
}

#[test]
fn one_host_is_down() {
    let board = Board::new(
        status(|s| {
            s["hosts"][1]["alive"] = json!(false);
            s["hosts"][1]["state"] = json!("gone");
            s["hosts"][1]["heard_ms"] = json!(12_000);
            s["hosts"][1]["packets_per_second"] = Value::Null;
            s["hosts"][1]["slices"] = json!({});
            set_warning(
                s,
                "host ns2 is down: no heartbeat for 12 s",
                "check that machine",
            );
        }),
        true,
    );
    assert_shows(
        &board,
        &[
            "  ns2   down      0.0 %    unknown  -                     1       12 s",
            "! host ns2 is down",
            "-> check that machine",
        ],
    );
}

#[test]
fn one_host_is_draining() {
    let board = Board::new(
        status(|s| {
            s["hosts"][2]["state"] = json!("draining");
            s["hosts"][2]["drained"] = json!(["default"]);
            s["hosts"][2]["moving"] = json!(341);
            s["hosts"][2]["connections"] = json!(3);
            s["hosts"][2]["slices"] = json!({});
        }),
        false,
    );
    assert_shows(
        &board,
        &[
            "ns3   drained",
            "ns3 is drained and still has 3 open connections",
        ],
    );
}

#[test]
fn warnings_are_shown_with_their_advice() {
    let what = "ns2 is running with a different configuration";
    assert_shows(
        &Board::new(status(|s| set_warning(s, what, "look there")), false),
        &["WARNING: ", what, "look there"],
    );
}

#[test]
fn stale_status_is_kept_and_marked() {
    let mut board = Board::new(status(|_| {}), false);
    board.update(Err(Failure::NoAgent("no agent".into())), None);
    assert_shows(&board, &["NOT RESPONDING", "no agent", "ns3   active"]);
    let rates = Rates {
        received: 1200.0,
        accepted: Some(300.0),
        sent: 70.4,
        dropped: Some(800.0),
    };
    board.update(Ok(status(|s| s["device"] = json!("eth0"))), Some(rates));
    let text = assert_shows(
        &board,
        &["eth0: 1200 packets/s in, 300 accepted, 70 out, 800 dropped by XDP"],
    );
    assert!(!text.contains("NOT RESPONDING"));
}

#[test]
fn selected_host_stays_visible() {
    let many = |s: &mut Value| {
        let first = s["hosts"][0].clone();
        let host = |n: usize| {
            let mut host = first.clone();
            host["name"] = json!(format!("ns{n}"));
            host
        };
        s["hosts"] = (1..=64).map(host).collect();
    };
    let mut board = Board::new(status(many), false);
    board.handle_key(Key::End);
    assert_shows(&board, &["> ns64"]);
    board.handle_key(Key::Home);
    assert_shows(&board, &["> ns1 "]);
    for (width, height) in [(1, 1), (40, 8), (41, 9), (300, 100), (39, 8), (80, 7)] {
        screen(&board, width, height);
    }
}

#[test]
fn events_are_shown_beside_or_below_the_warnings() {
    let mut board = Board::new(status(|_| {}), false);
    let log = Events::new("ns-ams", "ns1");
    for n in 0..200 {
        log.record(NewEvent::warning(Kind::Warning, format!("fault {n}")));
    }
    board.push_events(log.after(0));
    let wide = screen(&board, 140, 24).join("\n");
    assert!(
        wide.contains("! ns1: fault 199") && wide.contains("no warnings"),
        "{wide}"
    );
    assert_shows(&board, &["fault 199", "no warnings"]);
    board.update(
        Ok(status(|s| {
            set_warning(s, "a long story", &"word ".repeat(500))
        })),
        None,
    );
    assert_shows(
        &board,
        &["a long story", "for more", "fault 199", "fault 197"],
    );
}

#[test]
fn commands_need_confirmation() {
    let mut board = Board::new(status(|_| {}), false);
    board.handle_key(Key::Down);
    assert_eq!(board.handle_key(Key::Char('d')), None);
    assert_shows(&board, &["y/n Drain ns2?"]);
    assert_eq!(board.handle_key(Key::Char('n')), None);
    assert_shows(&board, &["q quit"]);
    board.handle_key(Key::Char('d'));
    let drain = CommandRequest {
        host: Some("ns2".into()),
        command: AdminCommand::Drain { service: None },
    };
    assert_eq!(
        board.handle_key(Key::Char('y')),
        Some(KeyAction::Execute(drain))
    );
    board.set_message("ns2 is drained".into());
    assert_shows(&board, &["ns2 is drained"]);

    for key in ['w', '3', '0', 'x', '7'] {
        assert_eq!(board.handle_key(Key::Char(key)), None);
    }
    board.handle_key(Key::Backspace);
    assert_shows(&board, &["New weight of ns2, 0 to 100: 30_"]);
    board.handle_key(Key::Char('\n'));
    assert_shows(&board, &["y/n Set the weight of ns2 to 30?"]);
    let weight = CommandRequest {
        host: Some("ns2".into()),
        command: AdminCommand::Weight { weight: 30 },
    };
    assert_eq!(
        board.handle_key(Key::Char('y')),
        Some(KeyAction::Execute(weight))
    );

    for key in ['w', '9', '0', '0'] {
        board.handle_key(Key::Char(key));
    }
    assert_eq!(board.handle_key(Key::Char('\n')), None);
    assert_shows(&board, &["not `900`"]);
    assert_eq!(board.handle_key(Key::Char('q')), Some(KeyAction::Quit));
}
