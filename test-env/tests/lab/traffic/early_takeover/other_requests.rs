//! The requests to a nameserver that only the owner of the client's slice may get.

use std::net::{IpAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use onemac_test_env::clients::dns::{Lookup, server_for};
use onemac_test_env::{Lab, connect_from};

const OPCODE_UPDATE: u8 = 5;

#[derive(Clone, Copy, Debug)]
pub enum Request {
    Tcp,
    FragmentedQuery,
    Update,
}

impl Request {
    pub const ALL: [Self; 3] = [Self::Tcp, Self::FragmentedQuery, Self::Update];

    /// Sends the request from the calling thread's namespace.
    fn is_answered(self, client: IpAddr, timeout: Duration) -> Result<bool> {
        let server = server_for(client);
        let mut message = Lookup::message()?;
        match self {
            Self::Tcp => return Ok(connect_from(client, server, timeout).is_ok()),
            Self::FragmentedQuery => message.resize(3000, 0),
            Self::Update => message[2] = OPCODE_UPDATE << 3,
        }

        let socket = UdpSocket::bind((client, 0))?;
        socket.set_read_timeout(Some(timeout))?;
        socket.send_to(&message, server)?;
        Ok(socket.recv(&mut [0; 512]).is_ok())
    }
}

/// Sends each request from each client at the same time, and returns those that got any reply.
pub fn answered(
    lab: &Lab,
    clients: [IpAddr; 2],
    timeout: Duration,
) -> Result<Vec<(IpAddr, Request)>> {
    let netns = lab.clients();
    thread::scope(|scope| {
        let mut attempts = Vec::new();
        for client in clients {
            for request in Request::ALL {
                let send = move || netns.within(|| request.is_answered(client, timeout));
                attempts.push((client, request, scope.spawn(send)));
            }
        }

        let mut answered = Vec::new();
        for (client, request, thread) in attempts {
            if thread.join().map_err(|_| anyhow!("a client panicked"))?? {
                answered.push((client, request));
            }
        }
        Ok(answered)
    })
}
