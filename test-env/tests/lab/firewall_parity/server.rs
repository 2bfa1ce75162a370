//! A server for many addresses and ports, on one thread. It answers each request, which is one
//! byte, with that byte, its name and its port. An empty datagram gets no reply, and its sender is
//! recorded.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::thread;

use anyhow::Result;
use onemac_test_env::Netns;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;

type Senders = Arc<Mutex<BTreeSet<SocketAddr>>>;

/// Serves TCP and UDP until it is dropped.
pub struct Server {
    heard: Senders,
    _stop: oneshot::Sender<()>,
}

impl Server {
    pub fn start(netns: &Netns, name: &str, addresses: &[IpAddr], ports: &[u16]) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()?;

        let heard = Senders::default();
        netns.within(|| {
            let _context = runtime.enter();
            for &address in addresses {
                for &port in ports {
                    let address = SocketAddr::new(address, port);
                    listen(address, format!("{name} {port}"), heard.clone())?;
                }
            }
            Ok(())
        })?;

        let (stop, stopped) = oneshot::channel();
        thread::spawn(move || runtime.block_on(stopped));
        Ok(Self { heard, _stop: stop })
    }

    /// Whether an empty datagram has arrived from this sender.
    pub fn has_heard(&self, sender: SocketAddr) -> bool {
        self.heard.lock().contains(&sender)
    }
}

fn listen(address: SocketAddr, name: String, heard: Senders) -> io::Result<()> {
    let datagrams = UdpSocket::from_std(bind(address, Type::DGRAM)?.into())?;
    tokio::spawn(serve_datagrams(datagrams, name.clone(), heard));

    let listener = bind(address, Type::STREAM)?;
    listener.listen(128)?;
    tokio::spawn(accept(TcpListener::from_std(listener.into())?, name));
    Ok(())
}

/// Binds to an address that need not exist yet.
fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn reply(request: u8, name: &str) -> Vec<u8> {
    [&[request], name.as_bytes()].concat()
}

async fn serve_datagrams(socket: UdpSocket, name: String, heard: Senders) {
    let mut request = [0];
    while let Ok((length, client)) = socket.recv_from(&mut request).await {
        if length == 0 {
            heard.lock().insert(client);
            continue;
        }

        // This fails if an output rule drops the reply, which the client then reports.
        let _ = socket.send_to(&reply(request[0], &name), client).await;
    }
}

async fn accept(listener: TcpListener, name: String) {
    while let Ok((connection, _)) = listener.accept().await {
        tokio::spawn(serve_connection(connection, name.clone()));
    }
}

async fn serve_connection(mut connection: TcpStream, name: String) -> io::Result<()> {
    loop {
        let request = connection.read_u8().await?;
        connection.write_all(&reply(request, &name)).await?;
    }
}
