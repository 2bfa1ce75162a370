use onemac_config::{AllFailed, CheckKind, LoadSignal, Mode, PortRange, Service};
use onemac_core::attempt::{Activity, Ending, SEVERAL, TcpRetry};

use super::signal::UNQUANTIFIED_PER_MILLE;
use super::*;

const REPLYING: Activity = Activity {
    replies: SEVERAL,
    connections: None,
    has_backlog: false,
};
const BACKLOGGED: Activity = Activity {
    has_backlog: true,
    ..REPLYING
};

fn at(seconds: u64) -> Time {
    Time::default() + Duration::from_secs(seconds)
}

fn service(edit: impl FnOnce(&mut Service)) -> LocalServer {
    let mut config = Service {
        ports: vec![PortRange::single(53)],
        check: vec![Check::new(CheckKind::Tcp)],
        ..Service::default()
    };
    edit(&mut config);

    let mut server = LocalServer::default();
    server.reconfigure(&config);
    server
}

fn ended(ending: Ending) -> Attempt {
    Attempt {
        ending,
        ..Attempt::default()
    }
}

fn timeout(activity: Activity) -> Attempt {
    Attempt {
        activity,
        ..ended(Ending::TimedOut)
    }
}

fn retried(activity: Activity) -> Attempt {
    Attempt {
        retry_passed_after: Some(Duration::from_secs(1)),
        ..timeout(activity)
    }
}

#[test]
fn only_busy_servers_that_reply_are_excused() {
    let connected = |count| Activity {
        connections: Some(count),
        ..REPLYING
    };
    for (server, attempt, expected) in [
        ("full socket", timeout(BACKLOGGED), true),
        ("rate cap", retried(REPLYING), true),
        ("internal queue", retried(connected(SEVERAL)), true),
        ("slow but idle", retried(connected(1)), false),
        ("no upstream", timeout(REPLYING), false),
        (
            "hung",
            retried(Activity {
                replies: 0,
                ..BACKLOGGED
            }),
            false,
        ),
    ] {
        assert_eq!(
            service(|_| {}).record_attempt(at(1), 0, attempt, true),
            expected,
            "{server}"
        );
    }
}

#[test]
fn passed_retry_expires() {
    let mut state = service(|_| {});
    state.record_attempt(at(1), 0, retried(REPLYING), true);

    assert!(state.record_attempt(at(10), 0, timeout(REPLYING), true));
    assert!(!state.record_attempt(at(11), 0, timeout(REPLYING), true));
}

#[test]
fn retry_time_includes_a_running_retry_and_ends_with_the_timeouts() {
    let mut state = service(|config| config.check[0].fall = 2);
    let seconds = Duration::from_secs;

    for (ending, retry, expected) in [
        (Ending::TimedOut, TcpRetry::Ended(seconds(2)), None),
        (Ending::TimedOut, TcpRetry::Running(seconds(1)), Some(2)),
        (Ending::TimedOut, TcpRetry::Running(seconds(3)), Some(3)),
        (Ending::TimedOut, TcpRetry::Ended(seconds(1)), Some(1)),
        (Ending::Refused, TcpRetry::Running(seconds(1)), None),
    ] {
        let attempt = Attempt {
            tcp_retry: Some(retry),
            ..ended(ending)
        };
        state.record_attempt(at(1), 0, attempt, true);
        assert_eq!(state.retry_time(), expected.map(seconds), "{attempt:?}");
    }
}

#[test]
fn wrong_answer_ends_excuses_until_the_check_passes() {
    let mut state = service(|_| {});
    state.record_attempt(at(1), 0, ended(Ending::Failed), true);
    assert!(!state.record_attempt(at(2), 0, timeout(BACKLOGGED), true));

    state.record_attempt(at(3), 0, ended(Ending::Passed), true);
    assert!(state.record_attempt(at(4), 0, timeout(BACKLOGGED), true));
}

#[test]
fn strict_services_excuse_nothing() {
    for mut state in [
        service(|config| config.mode = Mode::Single),
        service(|config| config.all_failed = AllFailed::Silent),
        service(|config| config.check[0].role = Some(onemac_config::CheckRole::Primary)),
        service(|config| config.check[0].active_only = true),
    ] {
        assert!(
            !state.record_attempt(at(1), 0, timeout(BACKLOGGED), true),
            "{state:?}"
        );
    }
}

#[test]
fn check_on_another_port_does_not_show_a_closed_port() {
    let mut state = service(|config| config.check[0].port = Some(8080));
    state.record_attempt(at(1), 0, ended(Ending::Refused), true);
    state.sockets = Some(Ok(SocketReading::default()));
    assert_eq!(state.is_port_closed(), Some(false));

    state.sockets = Some(Err(SignalError::NoSockets));
    assert_eq!(state.is_port_closed(), Some(true));
}

#[test]
fn repeated_retransmissions_raise_the_signal() {
    let mut state = service(|_| {});
    state.sockets = Some(Ok(SocketReading::default()));
    let attempt = Attempt {
        activity: REPLYING,
        ..ended(Ending::Retransmitted)
    };

    state.record_attempt(at(1), 0, attempt, true);
    assert_eq!(state.update_signal(at(1)), Some(0));

    state.record_attempt(at(4), 0, attempt, true);
    assert_eq!(state.update_signal(at(4)), Some(UNQUANTIFIED_PER_MILLE));
    assert_eq!(state.update_signal(at(10)), Some(0));
}

#[test]
fn timeouts_raise_the_signal_only_while_they_last() {
    let mut state = service(|_| {});
    state.sockets = Some(Ok(SocketReading::default()));

    state.record_attempt(at(1), 0, timeout(BACKLOGGED), true);
    state.record_attempt(at(4), 0, timeout(BACKLOGGED), true);
    assert_eq!(state.update_signal(at(5)), Some(UNQUANTIFIED_PER_MILLE));
    assert_eq!(state.update_signal(at(6)), Some(0));
}

#[test]
fn invalid_signal_is_reported_once_it_persists() {
    let signal = LoadSignal {
        command: vec!["/bin/true".into()],
        user: None,
        timeout: READING_INTERVAL,
    };
    let mut state = service(|config| config.load_signal = Some(signal));
    state.command = Some(Ok(30));
    assert_eq!(state.update_signal(at(0)), Some(300));

    state.command = Some(Err(SignalError::InvalidOutput));
    for second in 1..=WARNING_READINGS {
        assert_eq!(state.signal_error(), None);
        assert_eq!(state.update_signal(at(second.into())), None);
    }
    assert_eq!(state.signal_error(), Some(&SignalError::InvalidOutput));
}

#[test]
fn measured_loss_is_never_taken_for_the_constant() {
    let reading = |dropped| SocketReading {
        dropped,
        accepted: Some(1000),
        has_listen_overflow: true,
    };

    assert_eq!(reading(0).per_mille(), UNQUANTIFIED_PER_MILLE);
    assert_eq!(reading(770).per_mille(), 770);
    assert_ne!(
        reading(UNQUANTIFIED_PER_MILLE.into()).per_mille(),
        UNQUANTIFIED_PER_MILLE
    );
}
