//! Serves the metrics and the read-only status page over HTTP.
//!
//! Any client can read what an operator sees, but cannot change anything. Clients may be slow,
//! hostile or stuck, so each connection is limited to one request, a few seconds and small buffers.
//! If there are too many connections, the oldest is closed.

use std::collections::VecDeque;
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
use super::source::AgentCache;
use crate::observe::metrics;

/// Timeout for a whole connection. This is ample for a response of about 100 KiB.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 64;
/// Maximum size of a request including its headers, in bytes. This is the smallest value that hyper
/// allows.
const MAX_REQUEST_BYTES: usize = 8192;
/// Delay before retrying a listen address that is in use or not yet configured on this host.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay after a listener error that is not specific to one connection.
const ERROR_DELAY: Duration = Duration::from_millis(100);
/// Number of quick attempts to bind an address that is in use, before that is reported.
const QUICK_RETRIES: u32 = 10;

/// Runs the HTTP server forever. Calls `report` with the result whenever it starts listening or
/// fails to.
pub async fn serve(
    listen: SocketAddr,
    vips: &[IpAddr],
    source: AgentCache,
    report: impl Fn(Result<(), String>),
) {
    let listener = bind_with_retry(listen, &report).await;
    report(Ok(()));

    let mut connections = JoinSet::new();
    let mut handles: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // This happens, for example, when the process runs out of file descriptors.
            tokio::time::sleep(ERROR_DELAY).await;
            continue;
        };

        // A wildcard listener also matches the VIPs, but VIP clients must not reach this endpoint.
        if stream
            .local_addr()
            .is_ok_and(|own| vips.contains(&own.ip().to_canonical()))
        {
            continue;
        }

        // Forget the finished connections, and close the oldest if there are still too many.
        while connections.try_join_next().is_some() {}
        handles.retain(|handle| !handle.is_finished());
        if handles.len() >= MAX_CONNECTIONS
            && let Some(oldest) = handles.pop_front()
        {
            oldest.abort();
        }

        let source = source.clone();
        handles.push_back(connections.spawn(async move {
            // Ignore errors. A client that disconnected or was too slow already knows.
            let _ = timeout(CONNECTION_TIMEOUT, serve_connection(stream, source)).await;
        }));
    }
}

/// Binds the listener, retrying until that succeeds. Calls `report` with the failures.
async fn bind_with_retry(listen: SocketAddr, report: impl Fn(Result<(), String>)) -> TcpListener {
    let mut quick_retries = 0;
    loop {
        let error = match bind(listen).await {
            Ok(listener) => return listener,
            Err(error) => error,
        };

        // The listener for the previous configuration may still be shutting down.
        if error.kind() == std::io::ErrorKind::AddrInUse && quick_retries < QUICK_RETRIES {
            quick_retries += 1;
            tokio::time::sleep(ERROR_DELAY).await;
        } else {
            report(Err(format!("cannot listen on {listen}: {error}")));
            tokio::time::sleep(BIND_RETRY_DELAY).await;
        }
    }
}

async fn bind(listen: SocketAddr) -> std::io::Result<TcpListener> {
    onemac_linux::local_address::require(listen.ip())?;
    TcpListener::bind(listen).await
}

async fn serve_connection(stream: TcpStream, source: AgentCache) -> hyper::Result<()> {
    let respond = service_fn(move |request| {
        let source = source.clone();
        async move { Ok::<_, !>(respond(&request, &source).await) }
    });
    http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), respond)
        .await
}

async fn respond(request: &Request<Incoming>, source: &AgentCache) -> Response<Full<Bytes>> {
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let mut refusal = plain(
            StatusCode::METHOD_NOT_ALLOWED,
            "this endpoint is read-only; use the `onemac` command to make changes\n",
        );
        refusal
            .headers_mut()
            .insert(ALLOW, hyper::header::HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }

    let content = match request.uri().path() {
        "/" => page(source)
            .await
            .map(|page| ("text/html; charset=utf-8", page)),
        "/page.css" => Ok(("text/css; charset=utf-8", page::STYLE.into())),
        "/page.js" => Ok(("text/javascript; charset=utf-8", page::SCRIPT.into())),
        "/metrics" => source.status().await.and_then(|status| {
            metrics::text(status)
                .map(|text| (metrics::MEDIA_TYPE, text))
                .map_err(|error| error.to_string())
        }),
        "/status.json" => source.status().await.and_then(|status| json(&*status)),
        "/events.json" => source.events().await.and_then(|events| json(&*events)),
        _ => {
            let known = "not found; available paths: /, /metrics, /status.json, /events.json\n";
            return plain(StatusCode::NOT_FOUND, known);
        }
    };

    match content {
        Ok((media_type, body)) => response(StatusCode::OK, media_type, body),
        Err(why) => plain(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the agent is not responding: {why}\n"),
        ),
    }
}

async fn page(source: &AgentCache) -> Result<String, String> {
    let status = source.status().await?;
    let events = source.events().await?;
    let rates = source.rates(&status).await;
    let history = source.history().await.unwrap_or_default();
    Ok(page::html(&status, &history, rates, &events))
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

    let headers: [(HeaderName, &str); 4] = [
        (CONTENT_TYPE, media_type),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (
            CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src \
             data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    ];

    for (name, value) in headers {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}
