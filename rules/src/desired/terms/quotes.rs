//! The layouts of the packet that an ICMP error quotes. A fragment header moves the ports of an IPv6
//! packet, and "packet too big" quotes one whenever a large UDP reply meets a smaller MTU.

use super::fields::{Client, QUOTED_PORT6, QUOTED6_CLIENT, QuotedPort};
use super::ip::IpTerms;
use crate::desired::slices::ports::has;
use crate::desired::{Affinity, is};
use crate::model::*;

/// Protocol number of the fragment header, and the bits of its offset field (RFC 8200, 4.5).
const FRAGMENT: u8 = 44;
const OFFSET_BITS: u16 = 0xfff8;

// The fragment header follows 8 bytes of ICMPv6 header and 40 of the quoted IPv6 header.
const NEXT_HEADER: RawField = icmp_bytes(48, 1);
const OFFSET: RawField = icmp_bytes(50, 2);
const SOURCE_PORT: RawField = icmp_bytes(56, 2);
const DESTINATION_PORT: RawField = icmp_bytes(58, 2);

/// One layout of a quoted packet.
pub(crate) struct Quote {
    /// Matches the errors that have this layout, unless an earlier layout has matched.
    pub matching: Vec<Statement>,
    pub port: QuotedPort,
    pub client: Client,
}

impl IpTerms {
    /// Returns all layouts, in the order in which rules must try them.
    pub fn quotes(&self) -> Vec<Quote> {
        if self.is_v4 {
            vec![self.plain_quote()]
        } else {
            vec![first_fragment6(), self.plain_quote()]
        }
    }

    /// Returns the layouts that a hash must tell apart. The client's address never moves.
    pub fn hashed_quotes(&self, affinity: Affinity) -> Vec<Quote> {
        match affinity {
            Affinity::ClientPort => self.quotes(),
            Affinity::Client | Affinity::Network => vec![self.plain_quote()],
        }
    }

    fn plain_quote(&self) -> Quote {
        Quote {
            matching: Vec::new(),
            port: self.quoted_port,
            client: self.quoted,
        }
    }
}

/// Later fragments have no ports. None is larger than the first, so its error is enough.
fn first_fragment6() -> Quote {
    Quote {
        matching: vec![
            has(QUOTED_PORT6.protocol, &[FRAGMENT]),
            is(Expr::Masked16(OFFSET, OFFSET_BITS), Value::Zero),
        ],
        port: QuotedPort {
            protocol: NEXT_HEADER,
            port: SOURCE_PORT,
            ..QUOTED_PORT6
        },
        client: QUOTED6_CLIENT.with_port_at(DESTINATION_PORT),
    }
}

const fn icmp_bytes(offset: u32, len: u32) -> RawField {
    RawField {
        base: Base::Transport,
        offset,
        len,
    }
}
