//! Renders a ruleset in the syntax that `nft -f` reads.
//!
//! The text is a complete transaction that recreates the tables atomically, as `netlink` does.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use crate::model::*;

/// Column at which element lists are wrapped.
const COLUMNS: usize = 100;

impl Ruleset {
    /// Renders the ruleset for `nft -f`. Loading it replaces earlier versions of the same tables
    /// and leaves all others alone.
    pub fn to_nft(&self) -> String {
        let mut out = String::new();
        for table in &self.tables {
            table.write(&mut out);
        }
        out
    }
}

impl Table {
    fn write(&self, out: &mut String) {
        let name = format!("{} {}", self.family.name(), self.name);
        out.push_str("# Replace any existing table in the same transaction.\n");
        line(out, 0, &format!("table {name}"));
        line(out, 0, &format!("delete table {name}\n"));

        line(out, 0, &format!("table {name} {{"));
        line(out, 1, &format!("comment \"{}\"", self.comment));
        for set in &self.sets {
            out.push('\n');
            set.write(out);
        }
        for chain in &self.chains {
            out.push('\n');
            chain.write(out);
        }
        out.push_str("}\n");
    }
}

impl Set {
    fn write(&self, out: &mut String) {
        line(out, 1, &format!("# {}", self.why));
        let kind = if self.data.is_some() { "map" } else { "set" };
        line(out, 1, &format!("{kind} {} {{", self.name));

        line(out, 2, &self.declaration());
        if let Some(size) = self.size {
            line(out, 2, &format!("size {size}"));
        }
        if self.key.is_interval() {
            line(out, 2, "flags interval");
        }
        match (self.filled, self.timeout) {
            (ElementSource::ByCommits, Timeout::Never) => {}
            (_, Timeout::Never) => line(out, 2, "flags dynamic"),
            (ElementSource::ByCommits, _) => line(out, 2, "flags timeout"),
            (_, _) => line(out, 2, "flags dynamic,timeout"),
        }
        if let Timeout::All(after) = self.timeout {
            line(out, 2, &format!("timeout {}", duration(after.as_millis())));
        }
        line(out, 2, &format!("comment \"{}\"", self.comment));

        if !self.elements.is_empty() {
            self.write_elements(out);
        }
        line(out, 1, "}");
    }

    /// Writes the list of elements, wrapped at [`COLUMNS`].
    fn write_elements(&self, out: &mut String) {
        out.push_str("\t\telements = { ");

        let mut width = 16;
        for (n, element) in self.elements.iter().enumerate() {
            let text = element.to_nft();
            if n > 0 && width + text.len() + 2 > COLUMNS {
                out.push_str(",\n\t\t             ");
                width = 29;
            } else if n > 0 {
                out.push_str(", ");
                width += 2;
            }
            width += text.len();
            out.push_str(&text);
        }

        out.push_str(" }\n");
    }
}

impl Chain {
    fn write(&self, out: &mut String) {
        line(out, 1, &format!("# {}", self.why));
        line(out, 1, &format!("chain {} {{", self.name));
        line(out, 2, &format!("comment \"{}\"", self.comment));
        if let Some(hook) = &self.hook {
            line(out, 2, &hook.to_nft());
        }

        for rule in &self.rules {
            line(out, 2, &format!("# {}", rule.why));
            line(out, 2, &rule.to_nft());
        }
        line(out, 1, "}");
    }
}

impl Set {
    /// Returns the line that declares the set's key and data types.
    pub fn declaration(&self) -> String {
        let key = self.key.to_nft();
        match self.data {
            None => key,
            Some(DataType::Verdict) => format!("{key} : verdict"),
            Some(DataType::Mac) => format!("{key} : ether daddr"),
            Some(DataType::Mark) if self.key.is_typeof() => format!("{key} : meta mark"),
            Some(DataType::Mark) => format!("{key} : mark"),
        }
    }
}

impl Element {
    /// Formats the element in nft syntax.
    pub fn to_nft(&self) -> String {
        let mut text = self.key.to_nft();
        if let Some(timeout) = self.timeout {
            text += &format!(" timeout {}", duration(timeout.as_millis()));
        }
        if let Some(data) = &self.data {
            text += &format!(" : {}", data.to_nft());
        }
        text
    }
}

impl Key {
    /// Formats the key in nft syntax.
    pub fn to_nft(&self) -> String {
        match self {
            Self::Ipv4(a) => a.to_string(),
            Self::Ipv6(a) => a.to_string(),
            Self::UnixNs(ns) => time(*ns),
            Self::InterfaceName(name) => format!("\"{name}\""),
            Self::Mac(mac) => mac.to_string(),
            Self::Slice(n) => n.to_string(),
            Self::Named(_, name) => (*name).to_owned(),
            Self::Mark(number) => format!("{number:#x}"),
            Self::Raw(bytes) => hex(bytes),
            Self::RawPair(a, b) => format!("{} . {}", hex(a), hex(b)),
            Self::ProtocolPort(protocol, port) => format!("{} . {port}", protocol.name()),
            Self::Ipv4Port(a, port) => format!("{a} . {port}"),
            Self::Ipv6Port(a, port) => format!("{a} . {port}"),
            Self::Ports(_, ports) => ports.to_nft(),
        }
    }
}

impl PortRange {
    /// Formats the range in nft syntax.
    pub fn to_nft(self) -> String {
        if self.first == self.last {
            self.first.to_string()
        } else {
            format!("{}-{}", self.first, self.last)
        }
    }
}

impl Data {
    /// Formats the data in nft syntax.
    pub fn to_nft(&self) -> String {
        match self {
            Self::Verdict(verdict) => verdict.to_nft(),
            Self::Mac(mac) => mac.to_string(),
            Self::Mark(number) => format!("{number:#x}"),
        }
    }
}

impl KeyType {
    /// Whether the type is declared with a `typeof` expression.
    pub(crate) fn is_typeof(self) -> bool {
        matches!(
            self,
            Self::Time | Self::Slice { .. } | Self::Raw(_) | Self::RawPair(..) | Self::RawPorts(_)
        )
    }

    /// Formats the set's type declaration in nft syntax.
    pub fn to_nft(self) -> String {
        match self {
            Self::Ipv4 => "type ipv4_addr".into(),
            Self::Ipv6 => "type ipv6_addr".into(),
            Self::Time => "typeof meta time".into(),
            Self::InterfaceName => "type ifname".into(),
            Self::Mac => "type ether_addr".into(),
            Self::Mark => "type mark".into(),
            Self::Priority => "type classid".into(),
            Self::IcmpType => "type icmp_type".into(),
            Self::Icmpv6Type => "type icmpv6_type".into(),
            Self::Slice { of } => format!("typeof numgen inc mod {of}"),
            Self::Ports => "type inet_service".into(),
            Self::Raw(field) | Self::RawPorts(field) => format!("typeof {}", field.to_nft()),
            Self::RawPair(a, b) => format!("typeof {} . {}", a.to_nft(), b.to_nft()),
            Self::Protocol => "type inet_proto".into(),
            Self::ProtocolPort => "type inet_proto . inet_service".into(),
            Self::Ipv4Port => "type ipv4_addr . inet_service".into(),
            Self::Ipv6Port => "type ipv6_addr . inet_service".into(),
        }
    }
}

impl Hook {
    /// Formats the line that declares a base chain.
    pub fn to_nft(&self) -> String {
        let priority = match self.priority {
            0 => "filter".into(),
            other => other.to_string(),
        };
        let kind = self.place.kind().to_string_lossy();
        format!(
            "type {kind} hook {} priority {priority}; policy accept;",
            self.place.to_nft()
        )
    }
}

impl HookPoint {
    /// Formats the hook's name and interface in nft syntax.
    pub fn to_nft(&self) -> String {
        match self {
            Self::Ingress(device) => format!("ingress device \"{device}\""),
            Self::Egress(device) => format!("egress device \"{device}\""),
            Self::Prerouting | Self::Dnat => "prerouting".into(),
            Self::Postrouting | Self::Snat => "postrouting".into(),
            Self::Forward => "forward".into(),
            Self::Output | Self::OutputDnat | Self::ArpOutput => "output".into(),
            Self::Input | Self::ArpInput => "input".into(),
        }
    }
}

impl Rule {
    /// Formats the rule in nft syntax.
    pub fn to_nft(&self) -> String {
        let mut words: Vec<String> = self.statements.iter().map(Statement::to_nft).collect();
        if let Some(comment) = &self.comment {
            words.push(format!("comment \"{comment}\""));
        }
        words.join(" ")
    }
}

/// Formats the target of a NAT statement.
fn nat_target(address: IpAddr, port: Option<u16>) -> String {
    let family = if address.is_ipv4() { "ip" } else { "ip6" };
    match port {
        Some(port) => format!("{family} to {}", SocketAddr::new(address, port)),
        None => format!("{family} to {address}"),
    }
}

impl Statement {
    fn to_nft(&self) -> String {
        match self {
            Self::Compare(left, op, right) => {
                let op = op.to_nft(*left);
                format!("{} {op}{}", left.to_nft(), right.to_nft())
            }
            Self::In(left, set) => format!("{} @{set}", left.to_nft()),
            Self::Vmap(left, map) => format!("{} vmap @{map}", left.to_nft()),

            Self::Add(set, key) => format!("add @{set} {{ {} }}", key.to_nft()),
            Self::Update(set, key) => format!("update @{set} {{ {} }}", key.to_nft()),
            Self::UpdateMap(map, key, number, timeout) => {
                let timeout = match timeout {
                    Some(timeout) => format!(" timeout {}", duration(timeout.as_millis())),
                    None => String::new(),
                };
                format!(
                    "update @{map} {{ {}{timeout} : {number:#x} }}",
                    key.to_nft()
                )
            }
            Self::DeleteFromMap(map, key, number) => {
                format!("delete @{map} {{ {} : {number:#x} }}", key.to_nft())
            }

            Self::SetMac(field, mac) => format!("{} set {mac}", field.to_nft()),
            Self::SetRaw(place, bytes) => format!("{} set {}", place.to_nft(), hex(bytes)),
            Self::SetMacFrom(field, key, map) => {
                format!("{} set {} map @{map}", field.to_nft(), key.to_nft())
            }
            Self::SetPacketTypeHost => "meta pkttype set host".into(),
            Self::SetPacketTypeOther => "meta pkttype set other".into(),
            Self::SetUrgentPointer(value) => format!("tcp urgptr set {value}"),
            Self::SetMark(mark) => format!("meta mark set {mark:#x}"),
            Self::SetPriority(class) => format!("meta priority set {class:#x}"),
            Self::SetMarkFrom(expr) => format!("meta mark set {}", expr.to_nft()),
            Self::SetMarkFromMap(key, map) => format!("meta mark set {} map @{map}", key.to_nft()),

            Self::TcpSyn => "tcp flags syn / fin,syn,rst,ack".into(),
            Self::TcpNotSyn => "tcp flags != syn / fin,syn,rst,ack".into(),
            Self::CtEstablished => "ct state established,related".into(),
            Self::Assured => "ct status assured".into(),
            Self::CtReply => "ct direction reply".into(),
            Self::SetLabel(label) => format!("ct label set {}", *label as u32),
            Self::HasLabel(label) => format!("ct label {}", *label as u32),

            Self::SetDestination(address) => format!("ip daddr set {address}"),
            Self::KeepDestination(field) => {
                let family = if *field == Field::IpDaddr {
                    "ip"
                } else {
                    "ip6"
                };
                format!("dnat {family} to {}", field.to_nft())
            }
            Self::IsSavedCopy => "meta length != 0".into(),
            Self::Translated => "ct status dnat".into(),
            Self::Translate(address, port) => format!("dnat {}", nat_target(*address, *port)),
            Self::TranslatePort(port) => format!("dnat to :{port}"),
            Self::TranslateSource(address, port) => format!("snat {}", nat_target(*address, *port)),
            Self::Masquerade => "masquerade".into(),
            Self::NoTrack => "notrack".into(),

            Self::ForwardToIngress => "fwd to iif".into(),
            Self::ForwardTo(index) => format!("fwd to numgen random mod 1 offset {index}"),
            Self::DuplicateToIngress => "dup to iif".into(),
            Self::DuplicateTo(index) => format!("dup to numgen random mod 1 offset {index}"),
            Self::DuplicateByRoute(field) => format!("dup to {}", field.to_nft()),
            Self::AllowFragmentation => "ip frag-off set 0".into(),
            Self::Limit { per_second, burst } => {
                format!("limit rate {per_second}/second burst {burst} packets")
            }
            Self::Counter => "counter".into(),
            Self::Verdict(verdict) => verdict.to_nft(),
        }
    }
}

impl Op {
    /// Formats the operator that follows `left`, with a trailing space unless it is omitted.
    fn to_nft(self, left: Expr) -> &'static str {
        let is_masked = matches!(
            left,
            Expr::Ip4Fragment
                | Expr::Ip4FragmentOffset
                | Expr::Masked16(..)
                | Expr::Masked32(..)
                | Expr::Filled32(..)
        );
        match self {
            // nft requires an explicit operator after `&` and `|`.
            Op::Eq if is_masked => "== ",
            Op::Eq => "",
            Op::Ne => "!= ",
            Op::Lt => "< ",
        }
    }
}

impl Verdict {
    /// The verdict's name in nft syntax.
    pub fn to_nft(&self) -> String {
        match self {
            Self::Accept => "accept".into(),
            Self::Drop => "drop".into(),
            Self::Goto(chain) => format!("goto {chain}"),
            Self::Jump(chain) => format!("jump {chain}"),
            Self::Return => "return".into(),
            Self::Continue => "continue".into(),
        }
    }
}

impl Expr {
    fn to_nft(self) -> String {
        match self {
            Self::Field(field) => field.to_nft().into(),
            Self::FieldPair(a, b) => format!("{} . {}", a.to_nft(), b.to_nft()),
            Self::Raw(raw) => raw.to_nft(),
            Self::Masked16(raw, mask) => format!("{} & {mask:#x}", raw.to_nft()),
            Self::Masked32(raw, mask) => format!("{} & {mask:#x}", raw.to_nft()),
            Self::Filled32(raw, bits) => format!("{} | {bits:#x}", raw.to_nft()),
            Self::RawPair(a, b) => format!("{} . {}", a.to_nft(), b.to_nft()),
            Self::ProtocolPort => "meta l4proto . th dport".into(),
            Self::ProtocolSourcePort => "meta l4proto . th sport".into(),
            Self::Jhash {
                of,
                modulus,
                seed,
                offset,
            } => {
                let hash = format!("jhash {} mod {modulus} seed {seed:#x}", of.to_nft());
                match offset {
                    0 => hash,
                    _ => format!("{hash} offset {offset}"),
                }
            }

            Self::InputName => "iifname".into(),
            Self::OutputName => "oifname".into(),
            Self::Priority => "meta priority".into(),
            Self::ReversePath => "fib saddr . iif oif".into(),
            Self::DestinationType => "fib daddr type".into(),
            Self::SourceType => "fib saddr type".into(),
            Self::OriginalDestination(field) => format!("ct original {}", field.to_nft()),
            Self::L4Proto => "meta l4proto".into(),
            Self::PacketType => "meta pkttype".into(),
            Self::Mark => "meta mark".into(),
            Self::SocketGroup => "meta skgid".into(),
            Self::Protocol => "meta protocol".into(),

            Self::Ip4Fragment => "ip frag-off & 0x3fff".into(),
            Self::Ip4FragmentOffset => "ip frag-off & 0x1fff".into(),
            Self::Ip6Fragment => "exthdr frag".into(),
            Self::TimeAtEndOf(_) => "meta time".into(),
            Self::TimeBits(bits) => format!("meta time & {}", time(bits)),
        }
    }
}

impl HashInput {
    fn to_nft(self) -> String {
        match self {
            HashInput::One(bytes) => bytes.to_nft(),
            HashInput::Masked(Part::Field(field)) => {
                format!("{} & 255.255.255.0", field.to_nft())
            }
            HashInput::Masked(raw) => format!("{} & 0xffffff00", raw.to_nft()),
            HashInput::Both(first, second) => {
                format!("{} . {}", first.to_nft(), second.to_nft())
            }
        }
    }
}

impl Part {
    /// Formats the field name, or the raw offset and length, in nft syntax.
    pub fn to_nft(self) -> String {
        match self {
            Self::Field(field) => field.to_nft().into(),
            Self::Raw(raw) => raw.to_nft(),
        }
    }
}

impl RawField {
    /// Formats the field as `@base,offset,length`, with the offset and length in bits.
    pub fn to_nft(self) -> String {
        let base = match self.base {
            Base::Link => "ll",
            Base::Network => "nh",
            Base::Transport => "th",
        };
        format!("@{base},{},{}", self.offset * 8, self.len * 8)
    }
}

impl Field {
    /// The field's name in nft syntax.
    pub fn to_nft(self) -> &'static str {
        match self {
            Self::EtherDaddr => "ether daddr",
            Self::EtherSaddr => "ether saddr",
            Self::IpSaddr => "ip saddr",
            Self::IpDaddr => "ip daddr",
            Self::IpLength => "ip length",
            Self::IpProtocol => "ip protocol",
            Self::Ip6Saddr => "ip6 saddr",
            Self::Ip6Daddr => "ip6 daddr",
            Self::Ip6Length => "ip6 length",
            Self::Ip6NextHeader => "ip6 nexthdr",
            Self::ArpSaddrEther => "arp saddr ether",
            Self::ArpSaddrIp => "arp saddr ip",
            Self::ArpDaddrIp => "arp daddr ip",
            Self::IcmpType => "icmp type",
            Self::Icmpv6Type => "icmpv6 type",
            Self::ThSport => "th sport",
            Self::ThDport => "th dport",
            Self::TcpSport => "tcp sport",
            Self::TcpDport => "tcp dport",
            Self::UdpSport => "udp sport",
            Self::UdpDport => "udp dport",
        }
    }
}

impl Value {
    fn to_nft(&self) -> String {
        match self {
            Self::Mac(mac) => mac.to_string(),
            Self::Ipv4(a) => a.to_string(),
            Self::Ipv6(a) => a.to_string(),
            Self::Named(_, name) | Self::Named2(_, name) | Self::Named4(_, name) => {
                (*name).to_owned()
            }
            Self::Number2(number) => number.to_string(),
            Self::Number(number) => format!("{number:#x}"),
            Self::Raw(bytes) => hex(bytes),
            Self::Zero | Self::Zero4 => "0".into(),
            Self::Missing | Self::NoRoute => "missing".into(),
            Self::Exists => "exists".into(),
            Self::Name(name) => format!("\"{name}\""),
        }
    }
}

/// Formats a time in nanoseconds since the Unix epoch for nft.
///
/// nft treats the number as seconds and multiplies it by 10^9 in 64-bit arithmetic. Because 10^9 =
/// 2^9 * 5^9, every multiple of 2^9 equals some number times 10^9 modulo 2^64, and that number is
/// what is printed. Other values lose their lowest nine bits.
pub(crate) fn time(ns: u64) -> String {
    /// The multiplicative inverse of 5^9 modulo 2^64.
    const INVERSE: u64 = inverse(5u64.pow(9));
    let seconds = (ns >> 9).wrapping_mul(INVERSE) & (u64::MAX >> 9);
    seconds.to_string()
}

/// Computes the inverse of an odd number modulo 2^64 by Newton's method. Each step doubles the
/// number of correct bits.
const fn inverse(of: u64) -> u64 {
    let mut inverse = of;
    let mut step = 0;
    while step < 6 {
        inverse = inverse.wrapping_mul(2u64.wrapping_sub(of.wrapping_mul(inverse)));
        step += 1;
    }
    inverse
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::from("0x");
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Formats milliseconds as nft's parser expects: units in descending order, omitting those that are
/// zero.
fn duration(ms: u128) -> String {
    const UNITS: [(u128, &str); 5] = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
        (1, "ms"),
    ];

    let mut text = String::new();
    let mut rest = ms;
    for (unit, name) in UNITS {
        if rest >= unit {
            let _ = write!(text, "{}{name}", rest / unit);
            rest %= unit;
        }
    }
    text
}

fn line(out: &mut String, depth: usize, text: &str) {
    out.extend(std::iter::repeat_n('\t', depth));
    out.push_str(text);
    out.push('\n');
}
