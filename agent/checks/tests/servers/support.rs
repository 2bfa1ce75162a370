//! Helpers for running test servers, whose behaviour each test defines, and for building check
//! targets.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use onemac_checks::{Target, check_once};
use onemac_config::{CheckKind, Protocol};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

/// A timeout that is only reached by a check that would otherwise hang forever.
pub const LONG: Duration = Duration::from_mins(1);
/// A timeout for attempts that are expected to time out.
pub const SHORT: Duration = Duration::from_millis(300);

pub const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub fn target(port: u16, timeout: Duration) -> Target {
    Target {
        addresses: vec![LOCALHOST],
        remote: false,
        port,
        protocols: vec![Protocol::Tcp],
        timeout,
        base: PathBuf::from("/"),
    }
}

/// Runs a check and returns its failure message without the address prefix, or an empty string on
/// success.
pub async fn failure(check: &CheckKind, target: &Target) -> String {
    let Err(failure) = check_once(check, target).await else {
        return String::new();
    };
    let said = failure.to_string();
    let place = format!("{}:{}/", target.addresses[0], target.port);
    let why = said
        .strip_prefix(&place)
        .and_then(|rest| rest.split_once(": "));
    why.unwrap_or_else(|| panic!("{said:?} does not start with {place}"))
        .1
        .to_owned()
}

/// Handles each connection with `each`, and returns the listening port.
pub async fn serve<F, Each>(each: F) -> u16
where
    F: Fn(TcpStream) -> Each + Send + 'static,
    Each: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(each(stream));
        }
    });
    port
}

/// Reads until the client closes the connection, without sending anything.
pub async fn read_until_closed(mut stream: TcpStream) {
    let mut buffer = [0; 1024];
    while stream
        .read(&mut buffer)
        .await
        .is_ok_and(|length| length > 0)
    {}
}

/// Returns a port that has no listener.
pub async fn closed_port() -> u16 {
    TcpListener::bind((LOCALHOST, 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}
