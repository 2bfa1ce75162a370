//! Reduces the firewalls of this network namespace to a [`HostFirewall`].
//!
//! The agent repeats this after other programs' commits, so no rule is kept in memory, and only
//! what is still in question is read.
//!
//! A container with a newer nft can add objects that this host's libnftnl cannot parse. These are
//! assumed to do whatever is in question, because a director would otherwise bypass them.

use std::collections::BTreeSet;

use nftnl::nftnl_sys::{self as sys, libc};

use super::{Step, Verdict, element, foreign_tables, has_notrack_flag, step};
use crate::{
    Filtering, HostFirewall,
    desired::INGRESS_PRIORITY,
    model::Family,
    netlink::{
        Error, Netfilter, Socket, TableId, none_if_interrupted,
        read::{self, FoundHook, bytes, text},
    },
};

/// The last stage comes first, because the other need not be read if it filters.
const STAGES: [Filtering; 2] = [Filtering::Input, Filtering::Prerouting];

/// The ingress hook of the inet family (linux/netfilter.h).
const NF_INET_INGRESS: i32 = 5;

/// These files list the tables of iptables-legacy. Unlike a request for a table's rules, reading
/// them loads nothing.
const LEGACY_TABLES: [&str; 2] = [
    "/proc/thread-self/net/ip_tables_names",
    "/proc/thread-self/net/ip6_tables_names",
];

/// The expressions of nftables that need a packet's conntrack entry.
const CONNTRACK_EXPRESSIONS: &[&str] = &["ct", "connlimit", "nat", "masq", "redir"];

/// The matches of iptables that do.
const CONNTRACK_MATCHES: &[&str] = &[
    "cluster",
    "connbytes",
    "connlabel",
    "connlimit",
    "connmark",
    "conntrack",
    "helper",
    "state",
];

/// The targets of iptables that do, apart from `CT`.
const CONNTRACK_TARGETS: &[&str] = &[
    "CONNMARK",
    "CONNSECMARK",
    "DNAT",
    "MASQUERADE",
    "NETMAP",
    "REDIRECT",
    "SNAT",
];

impl Netfilter {
    /// Reads what the rules of other software do. Requires CAP_NET_ADMIN.
    pub fn host_firewall(&mut self) -> Result<HostFirewall, Error> {
        self.host_firewall_beyond(HostFirewall::default())
    }

    /// Like [`Self::host_firewall`], but takes whatever is set in `known` for granted.
    ///
    /// The result may miss a rule if the [generation](Self::generation) changes meanwhile. Waiting
    /// for a consistent listing could take forever on a busy host.
    pub fn host_firewall_beyond(&mut self, known: HostFirewall) -> Result<HostFirewall, Error> {
        let socket = &mut self.socket;
        let mut found = known.union(HostFirewall::of_legacy_tables());

        for family in [Family::Inet, Family::Ip, Family::Ip6] {
            let tables = none_if_interrupted(foreign_tables(socket, family))?;
            for table in &tables.unwrap_or_default() {
                let id = TableId { family, table };
                for stage in STAGES {
                    if found.filtering < stage && true_if_unparsable(can_refuse(socket, id, stage))?
                    {
                        found.filtering = stage;
                    }
                }
                found.uses_conntrack =
                    found.uses_conntrack || true_if_unparsable(uses_conntrack(socket, id))?;
            }
        }

        if found.filtering == Filtering::Nowhere && true_if_unparsable(netdev_can_refuse(socket))? {
            found.filtering = Filtering::Prerouting;
        }
        Ok(found)
    }
}

impl HostFirewall {
    /// Returns what the tables of iptables-legacy may do. Their rules are not read, and they do not
    /// change the [generation](Netfilter::generation).
    pub fn of_legacy_tables() -> Self {
        let lists_a_table = |path| std::fs::read(path).is_ok_and(|names| !names.is_empty());
        if LEGACY_TABLES.into_iter().any(lists_a_table) {
            Self::STATEFUL
        } else {
            Self::default()
        }
    }
}

/// Other errors may pass, so they must not count as an answer.
fn true_if_unparsable(answer: Result<bool, Error>) -> Result<bool, Error> {
    match answer {
        Err(Error::MalformedReply { .. }) => Ok(true),
        answer => answer,
    }
}

/// Returns where a base chain sees inbound packets, unless a director cannot bypass it.
fn stage_of(family: Family, hook: &FoundHook) -> Option<Filtering> {
    match (family, hook.number as i32) {
        // A director forwards nothing until the priority after that of our ingress chain.
        (Family::Netdev, libc::NF_NETDEV_INGRESS) | (Family::Inet, NF_INET_INGRESS) => {
            (hook.priority > INGRESS_PRIORITY).then_some(Filtering::Prerouting)
        }
        (Family::Netdev, _) => None,
        (_, libc::NF_INET_PRE_ROUTING) => Some(Filtering::Prerouting),
        (_, libc::NF_INET_LOCAL_IN) => Some(Filtering::Input),
        _ => None,
    }
}

/// Whether a table of the netdev family can refuse an inbound packet.
fn netdev_can_refuse(socket: &mut Socket) -> Result<bool, Error> {
    let family = Family::Netdev;
    let tables = none_if_interrupted(foreign_tables(socket, family))?;
    for table in &tables.unwrap_or_default() {
        if can_refuse(socket, TableId { family, table }, Filtering::Prerouting)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the table's chains at this stage, or those that they lead to, can refuse a packet.
fn can_refuse(socket: &mut Socket, id: TableId<'_>, stage: Filtering) -> Result<bool, Error> {
    let mut walk = Walk::default();
    none_if_interrupted(read::each_chain(socket, id, &mut |chain| {
        if let Some(hook) = chain.hook
            && stage_of(id.family, &hook) == Some(stage)
        {
            walk.can_refuse |= hook.policy == libc::NF_DROP as u32;
            walk.reach(Source::Chain(chain.name));
        }
    }))?;

    while !walk.can_refuse
        && let Some(source) = walk.unread.pop()
    {
        none_if_interrupted(match source {
            Source::Chain(name) => walk.read_chain(socket, id, &name),
            Source::Map(name) => walk.read_map(socket, id, &name),
        })?;
    }
    Ok(walk.can_refuse)
}

/// A place where a packet can get a verdict.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Chain(String),
    Map(String),
}

/// A search through the verdicts that the chains at one stage lead to.
#[derive(Default)]
struct Walk {
    reached: BTreeSet<Source>,
    unread: Vec<Source>,
    can_refuse: bool,
}

impl Walk {
    fn reach(&mut self, source: Source) {
        if self.reached.insert(source.clone()) {
            self.unread.push(source);
        }
    }

    fn read_chain(
        &mut self,
        socket: &mut Socket,
        id: TableId<'_>,
        name: &str,
    ) -> Result<(), Error> {
        read::each_rule(socket, id, Some(name), &mut |_, expressions| {
            for expression in expressions {
                // SAFETY: The expression is valid until this closure returns.
                match unsafe { step(*expression) } {
                    Step::Decide(verdict) => self.follow(verdict),
                    Step::Lookup { set, verdict, .. } if verdict => self.reach(Source::Map(set)),
                    Step::SynProxy => self.can_refuse = true,
                    _ => {}
                }
            }
        })
    }

    fn read_map(&mut self, socket: &mut Socket, id: TableId<'_>, name: &str) -> Result<(), Error> {
        read::each_element(socket, id, name, &mut |found| {
            // SAFETY: The element is valid until this closure returns.
            if let Some(verdict) = unsafe { element(found) }.verdict {
                self.follow(verdict);
            }
        })?;
        Ok(())
    }

    fn follow(&mut self, verdict: Verdict) {
        match verdict {
            Verdict::Drop | Verdict::Unknown => self.can_refuse = true,
            Verdict::Jump(chain) | Verdict::Goto(chain) => self.reach(Source::Chain(chain)),
            Verdict::Accept | Verdict::Return | Verdict::Continue | Verdict::Translate => {}
        }
    }
}

/// Whether any rule of the table uses conntrack state or NAT.
fn uses_conntrack(socket: &mut Socket, id: TableId<'_>) -> Result<bool, Error> {
    let mut is_used = false;
    none_if_interrupted(read::each_rule(socket, id, None, &mut |_, expressions| {
        for expression in expressions {
            // SAFETY: The expression is valid until this closure returns.
            is_used |= unsafe { needs_conntrack(*expression) };
        }
    }))?;
    Ok(is_used)
}

/// # Safety
/// `expression` must point to a valid expression.
unsafe fn needs_conntrack(expression: *const sys::nftnl_expr) -> bool {
    // SAFETY: The caller guarantees that the expression is valid. Each attribute is only read after
    // checking that the expression is of the matching kind.
    unsafe {
        let string = |attribute: u32| text(sys::nftnl_expr_get_str(expression, attribute as u16));

        match string(sys::NFTNL_EXPR_NAME).as_str() {
            "match" => CONNTRACK_MATCHES.contains(&string(sys::NFTNL_EXPR_MT_NAME).as_str()),
            "target" => match string(sys::NFTNL_EXPR_TG_NAME).as_str() {
                "CT" => {
                    let mut len = 0;
                    let info = sys::NFTNL_EXPR_TG_INFO as u16;
                    let parameters = sys::nftnl_expr_get(expression, info, &mut len);
                    !has_notrack_flag(&bytes(parameters.cast(), len))
                }
                target => CONNTRACK_TARGETS.contains(&target),
            },
            // A meter holds its `ct count` inside.
            "dynset" => {
                let mut len = 0;
                let attribute = sys::NFTNL_EXPR_DYNSET_EXPR as u16;
                let inner = sys::nftnl_expr_get(expression, attribute, &mut len);
                !inner.is_null() && needs_conntrack(inner.cast())
            }
            name => CONNTRACK_EXPRESSIONS.contains(&name),
        }
    }
}
