//! Metrics and the read-only page by HTTP.
//!
//! Any client of the listener can read what an operator sees, and can change nothing. A reader may be slow, hostile or
//! hang: a connection has one request, a few seconds, and small buffers; of too many, the oldest ends.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, X_CONTENT_TYPE_OPTIONS,
};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::page;
use super::source::Source;
use crate::observe::metrics;

/// Time limit for one connection, from its first byte to the last. A reader who needs longer for some 100 KiB is of no use.
const LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of connections at once.
const CONNECTIONS: usize = 64;
/// Maximum size of a request with its headers, in bytes; hyper takes no less.
const REQUEST: usize = 8192;
/// Time after which an address is tried again that is taken, or not on this host yet.
const RETRY: Duration = Duration::from_secs(5);
/// Pause after an error that is no single connection's.
const REST: Duration = Duration::from_millis(100);

/// Serves for ever. Calls `tell` with success or the error whenever it begins or fails to listen.
pub async fn serve(listen: SocketAddr, vips: &[IpAddr], source: Source, tell: impl Fn(Result<(), String>)) {
    let mut before = 0;
    let listener = loop {
        match TcpListener::bind(listen).await {
            Ok(listener) => break listener,
            // The listener of the former definition ends in a moment.
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && before < 10 => {
                before += 1;
                tokio::time::sleep(REST).await;
                continue;
            }
            Err(error) => tell(Err(format!("cannot listen on {listen}: {error}"))),
        }
        tokio::time::sleep(RETRY).await;
    };
    tell(Ok(()));
    let mut connections = JoinSet::new();
    let mut handles: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // No descriptor is left, for example.
            tokio::time::sleep(REST).await;
            continue;
        };
        // A wildcard address has the shared ones among it. Clients have no business here.
        if stream.local_addr().is_ok_and(|own| vips.contains(&own.ip().to_canonical())) {
            continue;
        }
        while connections.try_join_next().is_some() {}
        handles.retain(|handle| !handle.is_finished());
        if handles.len() >= CONNECTIONS
            && let Some(oldest) = handles.pop_front()
        {
            oldest.abort();
        }
        let source = source.clone();
        handles.push_back(connections.spawn(async move {
            // No error is reported: a reader that has gone or was too slow knows it.
            let _ = timeout(LIMIT, answer(stream, source)).await;
        }));
    }
}

async fn answer(stream: TcpStream, source: Source) -> hyper::Result<()> {
    let respond = service_fn(move |request| {
        let source = source.clone();
        async move { Ok::<_, Infallible>(respond(&request, &source).await) }
    });
    http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(REQUEST)
        .serve_connection(TokioIo::new(stream), respond)
        .await
}

async fn respond(request: &Request<Incoming>, source: &Source) -> Response<Full<Bytes>> {
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let mut refusal = plain(
            StatusCode::METHOD_NOT_ALLOWED,
            "this endpoint is read-only; use the `onemac` command to make changes\n",
        );
        refusal.headers_mut().insert(ALLOW, hyper::header::HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }
    let answered = match request.uri().path() {
        "/" => page(source).await.map(|page| ("text/html; charset=utf-8", page)),
        "/page.css" => Ok(("text/css; charset=utf-8", page::STYLE.into())),
        "/page.js" => Ok(("text/javascript; charset=utf-8", page::SCRIPT.into())),
        "/metrics" => source.status().await.and_then(|status| {
            metrics::text(status).map(|text| (metrics::MEDIA_TYPE, text)).map_err(|error| error.to_string())
        }),
        "/status.json" => source.status().await.and_then(|status| json(&*status)),
        "/events.json" => source.events().await.and_then(|events| json(&*events)),
        _ => {
            let known = "not found; available paths: /, /metrics, /status.json, /events.json\n";
            return plain(StatusCode::NOT_FOUND, known);
        }
    };
    match answered {
        Ok((media_type, body)) => response(StatusCode::OK, media_type, body),
        Err(why) => plain(StatusCode::SERVICE_UNAVAILABLE, format!("the agent is not responding: {why}\n")),
    }
}

async fn page(source: &Source) -> Result<String, String> {
    let (status, events) = (source.status().await?, source.events().await?);
    let rates = source.rates(&status).await;
    Ok(page::html(&status, rates, &events))
}

fn json(value: &impl serde::Serialize) -> Result<(&'static str, String), String> {
    let text = serde_json::to_string(value).map_err(|error| error.to_string())?;
    Ok(("application/json", text + "\n"))
}

fn plain(status: StatusCode, text: impl Into<String>) -> Response<Full<Bytes>> {
    response(status, "text/plain; charset=utf-8", text.into())
}

fn response(status: StatusCode, media_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    let fixed: [(HeaderName, &str); 4] = [
        (CONTENT_TYPE, media_type),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (
            CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; \
            base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    ];
    for (name, value) in fixed {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
