//! The state machine that tests the path from one peer, for one IP version.

use std::time::Duration;

use onemac_core::time::Time;

use super::{Cause, Outcome, Packet, Request, Step};

/// Time between the end of one test and the start of the next.
const PAUSE: Duration = Duration::from_secs(2);
/// Number of consecutive attempts that must fail, with no probe lost in between, before a step has
/// failed. Random loss does that with a probability of less than one in 65,000, whatever its rate.
const ATTEMPTS: usize = 8;
/// Number of attempts that confirm a known failure of the handshake. The first one is made without
/// a SYN-ACK.
const ATTEMPTS_TO_CONFIRM: usize = 2;
/// Number of lost SYNs after which other ports are tried.
const ATTEMPTS_PER_PORT: usize = 3;

#[derive(Debug, Default)]
pub(super) struct PathTest {
    /// The current step, or `None` during the pause.
    request: Option<Request>,
    next_test: Time,
    /// Whether the current step's datagram and TCP segment have arrived.
    has_datagram: bool,
    has_segment: bool,
    /// Number of consecutive attempts of which nothing has arrived.
    misses: usize,
    /// Number of consecutive SYNs that were lost, whether or not their datagrams arrived.
    lost_syns: usize,
    port_index: usize,
    probe_number: Option<u32>,
    outcome: Option<Outcome>,
}

impl PathTest {
    pub(super) fn request(&self) -> Option<Request> {
        self.request
    }

    pub(super) fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    pub(super) fn record_packet(&mut self, packet: Packet, client_port: u16) {
        let is_awaited = self.request.is_some_and(|request| {
            request.client_port == client_port && request.step.packets().contains(&packet)
        });
        if !is_awaited {
            return;
        }

        if packet == Packet::Datagram {
            self.has_datagram = true;
        } else {
            self.has_segment = true;
        }
    }

    /// Records a probe and the packets that it says were sent. `client_port` is used if a new
    /// connection is needed. Returns the connection for which this host must send a SYN-ACK, if
    /// any.
    pub(super) fn record_probe(
        &mut self,
        now: Time,
        number: u32,
        sent: Option<Request>,
        ports: &[u16],
        client_port: u16,
    ) -> Option<Request> {
        let previous = self.probe_number.replace(number);
        if previous.map(|previous| previous.wrapping_add(1)) != Some(number) {
            self.misses = 0;
        }

        let next = match self.request {
            None if now >= self.next_test => self.open_request(ports, client_port),
            Some(request) if sent == Some(request) => match request.step {
                Step::Open => self.after_open(request, ports, client_port),
                Step::Complete => self.after_complete(request, client_port),
                Step::Resume => self.after_resume(request),
                Step::Close => None,
            },
            _ => return None,
        };

        if next != self.request {
            self.request = next;
            self.has_datagram = false;
            self.has_segment = false;
            self.next_test = now + PAUSE;
            return None;
        }

        // The step has to be repeated.
        // A firewall on this host's own hypervisor sees real replies, so it must see one here too.
        // Other networks are spared the SYN-ACK, since some switches treat a frame that is
        // addressed to its sender as an attack.
        next.filter(|request| request.step == Step::Complete)
    }

    fn open_request(&self, ports: &[u16], client_port: u16) -> Option<Request> {
        let index = self.port_index.checked_rem(ports.len())?;
        let port = *ports.get(index)?;
        Some(Request {
            step: Step::Open,
            client_port,
            port,
        })
    }

    /// Evaluates the `Open` step. Returns the next request, or `None` if the test has failed or
    /// there is no port to try.
    fn after_open(&mut self, request: Request, ports: &[u16], client_port: u16) -> Option<Request> {
        if self.has_segment {
            self.misses = 0;
            self.lost_syns = 0;
            return Some(Request {
                step: Step::Complete,
                ..request
            });
        }

        self.misses = if self.has_datagram {
            0
        } else {
            self.misses + 1
        };
        self.lost_syns += 1;
        if self.lost_syns >= ATTEMPTS_PER_PORT {
            self.port_index += 1;
        }

        let limit = ATTEMPTS.max(ATTEMPTS_PER_PORT + ports.len());
        if self.misses >= limit {
            self.outcome = Some(Outcome::Failed {
                cause: Cause::SourceFilter,
                breaks_connections: true,
            });
            return None;
        }
        if self.has_datagram && self.lost_syns >= limit * 2 {
            // The ports in use may not have been tried, so this does not justify resetting
            // anything.
            self.outcome = Some(Outcome::Failed {
                cause: Cause::TcpBlocked,
                breaks_connections: false,
            });
            return None;
        }

        self.open_request(ports, client_port)
    }

    /// Evaluates the `Complete` step and returns the next request. The SYN has arrived, so an ACK
    /// that keeps getting lost indicates a stateful firewall. The `Resume` step then tests whether
    /// it also breaks open connections.
    fn after_complete(&mut self, request: Request, client_port: u16) -> Option<Request> {
        if self.has_segment {
            self.misses = 0;
            self.outcome = Some(Outcome::Passed);
            return Some(Request {
                step: Step::Close,
                ..request
            });
        }

        let is_known_firewall = matches!(
            self.outcome,
            Some(Outcome::Failed {
                cause: Cause::StatefulFirewall,
                ..
            })
        );
        let attempts = if is_known_firewall {
            ATTEMPTS_TO_CONFIRM
        } else {
            ATTEMPTS
        };
        self.misses += 1;
        if self.misses < attempts {
            return Some(request);
        }

        if !is_known_firewall {
            self.outcome = Some(Outcome::Failed {
                cause: Cause::StatefulFirewall,
                breaks_connections: false,
            });
        }
        self.misses = 0;
        Some(Request {
            step: Step::Resume,
            client_port,
            ..request
        })
    }

    /// Linux's conntrack drops the rest of a handshake whose SYN-ACK it has not seen, but by
    /// default it adopts a connection that is already open.
    fn after_resume(&mut self, request: Request) -> Option<Request> {
        self.misses += 1;
        if !self.has_segment && self.misses < ATTEMPTS {
            return Some(request);
        }

        self.outcome = Some(Outcome::Failed {
            cause: Cause::StatefulFirewall,
            breaks_connections: !self.has_segment,
        });
        self.misses = 0;
        Some(Request {
            step: Step::Close,
            ..request
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORTS: [u16; 3] = [22, 443, 7946];

    /// A test, and a peer that answers each request before its next probe.
    #[derive(Default)]
    struct Link {
        test: PathTest,
        round: u32,
        syn_acks: Vec<u16>,
    }

    impl Link {
        /// Runs for ten seconds on a network that delivers the packets for which `passes` is true.
        /// It is also told whether a SYN-ACK has been sent. Every `lost_probe`th probe is lost.
        fn run_with_loss(
            &mut self,
            lost_probe: u32,
            passes: impl Fn(Request, Packet, bool) -> bool,
        ) -> Option<Outcome> {
            for _ in 0..50 {
                self.round += 1;
                let sent = self.test.request();
                if let Some(request) = sent {
                    let has_syn_ack = self.syn_acks.contains(&request.client_port);
                    for packet in request
                        .step
                        .packets()
                        .iter()
                        .filter(|it| passes(request, **it, has_syn_ack))
                    {
                        self.test.record_packet(*packet, request.client_port);
                    }
                }
                if !self.round.is_multiple_of(lost_probe) {
                    let now = Time::from_millis(u64::from(self.round) * 200);
                    let reply =
                        self.test
                            .record_probe(now, self.round, sent, &PORTS, self.round as u16);
                    self.syn_acks
                        .extend(reply.map(|request| request.client_port));
                }
            }
            self.test.outcome()
        }

        fn run(&mut self, passes: impl Fn(Request, Packet, bool) -> bool) -> Option<Outcome> {
            self.run_with_loss(u32::MAX, passes)
        }
    }

    fn failed(cause: Cause, breaks_connections: bool) -> Option<Outcome> {
        Some(Outcome::Failed {
            cause,
            breaks_connections,
        })
    }

    #[test]
    fn open_network_passes_without_a_syn_ack() {
        let mut link = Link::default();
        assert_eq!(link.run(|_, _, _| true), Some(Outcome::Passed));
        assert!(link.syn_acks.is_empty());
    }

    #[test]
    fn source_filter_is_detected_and_cleared() {
        let mut link = Link::default();
        link.run(|_, _, _| true);
        assert_eq!(link.run(|_, _, _| false), failed(Cause::SourceFilter, true));
        assert_eq!(link.run(|_, _, _| true), Some(Outcome::Passed));
    }

    #[test]
    fn one_open_port_is_enough() {
        let passes =
            |request: Request, packet, _| request.port == 443 && packet != Packet::Datagram;
        assert_eq!(Link::default().run(passes), Some(Outcome::Passed));
    }

    #[test]
    fn closed_tcp_ports_are_not_a_source_filter() {
        let passes = |_, packet, _| packet == Packet::Datagram;
        assert_eq!(
            Link::default().run(passes),
            failed(Cause::TcpBlocked, false)
        );
    }

    #[test]
    fn firewall_that_sees_the_replies_passes() {
        let passes = |_, packet, has_syn_ack| packet != Packet::Ack || has_syn_ack;
        assert_eq!(Link::default().run(passes), Some(Outcome::Passed));
    }

    #[test]
    fn stateful_firewall_breaks_connections_only_if_it_does_not_adopt_them() {
        let mut link = Link::default();
        let adopts = |request: Request, _, _| request.step != Step::Complete;
        assert_eq!(link.run(adopts), failed(Cause::StatefulFirewall, false));
        assert_eq!(
            link.run(|_, packet, _| packet != Packet::Ack),
            failed(Cause::StatefulFirewall, true)
        );
        assert_eq!(link.run(|_, _, _| true), Some(Outcome::Passed));
    }

    #[test]
    fn packet_loss_is_not_mistaken_for_a_filter() {
        assert_eq!(Link::default().run_with_loss(5, |_, _, _| false), None);
    }
}
