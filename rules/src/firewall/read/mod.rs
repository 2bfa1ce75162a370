//! Reads the firewalls of this network namespace.

mod summary;

use std::collections::BTreeMap;

use nftnl::nftnl_sys::{self as sys, libc};

use super::{
    Base, Chain, Element, Firewall, Kind, Set, Table,
    packet::Field,
    step::{Step, Verdict},
};
use crate::{
    model::{Family, is_agent_table},
    netlink::{
        Error, Netfilter, Socket, TableId,
        read::{self, bytes, text},
    },
};

/// The chains that packets for this host or their replies traverse.
const LOCAL_KINDS: &[Kind] = &[Kind::Translating, Kind::Incoming, Kind::Outgoing];

/// Classifies a chain by its type and hook. Returns `None` if it is never evaluated.
fn kind(kind: &str, hook: u32) -> Option<Kind> {
    match (kind, hook as i32) {
        ("nat", libc::NF_INET_PRE_ROUTING) => Some(Kind::Translating),
        ("filter", libc::NF_INET_PRE_ROUTING | libc::NF_INET_LOCAL_IN) => Some(Kind::Incoming),
        ("filter", libc::NF_INET_FORWARD) => Some(Kind::Forwarding),
        // Chains of the type `route` may drop too.
        ("filter" | "route", libc::NF_INET_LOCAL_OUT | libc::NF_INET_POST_ROUTING) => {
            Some(Kind::Outgoing)
        }
        _ => None,
    }
}

impl Netfilter {
    /// Reads the rules that other software has installed for incoming packets and their replies.
    /// Requires CAP_NET_ADMIN.
    pub fn firewall(&mut self) -> Result<Firewall, Error> {
        self.read_firewall(LOCAL_KINDS)
    }

    /// Like [`Self::firewall`], but also reads the rules for [`Leg::Forwarded`](super::Leg). It
    /// leaves out a table that has only such rules and cannot be parsed.
    pub fn firewall_with_forward_chains(&mut self) -> Result<Firewall, Error> {
        self.read_firewall(&[LOCAL_KINDS, &[Kind::Forwarding]].concat())
    }

    fn read_firewall(&mut self, kinds: &[Kind]) -> Result<Firewall, Error> {
        let (found, _) = self.read_consistent(|socket| firewall(socket, kinds))?;
        Ok(found)
    }

    /// Whether other software has a DNAT chain, for incoming connections or for this host's own.
    pub fn has_local_dnat(&mut self) -> Result<bool, Error> {
        let dnat_hooks = [
            libc::NF_INET_PRE_ROUTING as u32,
            libc::NF_INET_LOCAL_OUT as u32,
        ];
        self.has_nat_chain_in(foreign_tables, |hook| dnat_hooks.contains(&hook))
    }

    /// Whether any table, including ours, has a NAT chain on any hook.
    pub fn has_nat_chain(&mut self) -> Result<bool, Error> {
        self.has_nat_chain_in(read::tables, |_| true)
    }

    fn has_nat_chain_in(
        &mut self,
        list_tables: fn(&mut Socket, Family) -> Result<Vec<String>, Error>,
        is_wanted_hook: impl Fn(u32) -> bool,
    ) -> Result<bool, Error> {
        for family in [Family::Ip, Family::Inet, Family::Ip6] {
            for table in &list_tables(&mut self.socket, family)? {
                let chains = read::chains(&mut self.socket, TableId { family, table })?;
                let mut hooks = chains.into_iter().filter_map(|chain| chain.hook);
                if hooks.any(|hook| hook.kind == "nat" && is_wanted_hook(hook.number)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn firewall(socket: &mut Socket, kinds: &[Kind]) -> Result<Firewall, Error> {
    let mut tables = Vec::new();
    for family in [Family::Inet, Family::Ip, Family::Ip6] {
        for table in &foreign_tables(socket, family)? {
            let id = TableId { family, table };
            tables.extend(match read_table(socket, id, kinds) {
                // A table that only forwarded packets traverse must not hide what the others drop.
                Err(Error::MalformedReply { .. }) if kinds != LOCAL_KINDS => {
                    read_table(socket, id, LOCAL_KINDS)?
                }
                table => table?,
            });
        }
    }
    Ok(Firewall { tables })
}

/// Reads the names of the tables that belong to other software.
fn foreign_tables(socket: &mut Socket, family: Family) -> Result<Vec<String>, Error> {
    let names = read::tables(socket, family)?.into_iter();
    Ok(names.filter(|name| !is_agent_table(name)).collect())
}

/// Reads a table, or returns `None` if it has no base chain of these kinds.
fn read_table(
    socket: &mut Socket,
    id: TableId<'_>,
    kinds: &[Kind],
) -> Result<Option<Table>, Error> {
    let mut table = Table {
        name: id.to_string(),
        sees_ipv4: id.family != Family::Ip6,
        sees_ipv6: id.family != Family::Ip,
        ..Table::default()
    };

    for chain in read::chains(socket, id)? {
        let base = chain.hook.and_then(|hook| {
            Some(Base {
                kind: kind(&hook.kind, hook.number).filter(|kind| kinds.contains(kind))?,
                hook: hook.number,
                priority: hook.priority,
                drops: hook.policy == libc::NF_DROP as u32,
            })
        });
        let rules = Vec::new();
        table.chains.insert(chain.name, Chain { base, rules });
    }
    if table.chains.values().all(|chain| chain.base.is_none()) {
        return Ok(None);
    }

    read_rules(socket, id, &mut table.chains)?;
    read_sets(socket, id, &mut table)?;
    Ok(Some(table))
}

fn read_rules(
    socket: &mut Socket,
    id: TableId<'_>,
    chains: &mut BTreeMap<String, Chain>,
) -> Result<(), Error> {
    read::each_rule(socket, id, None, &mut |rule, expressions| {
        // SAFETY: The rule and its expressions are valid until this closure returns, and any data
        // that we keep is copied.
        let chain = unsafe { text(sys::nftnl_rule_get_str(rule, sys::NFTNL_RULE_CHAIN as u16)) };
        let mut steps = Vec::new();
        for expression in expressions {
            // SAFETY: As above.
            steps.push(unsafe { step(*expression) });
        }

        if let Some(chain) = chains.get_mut(&chain) {
            chain.rules.push(steps);
        }
    })
}

/// # Safety
/// `expression` must point to a valid expression.
unsafe fn step(expression: *const sys::nftnl_expr) -> Step {
    // SAFETY: The caller guarantees that the expression is valid. Each attribute is only read after
    // checking that the expression is of the matching kind.
    unsafe {
        let number = |attribute: u32| sys::nftnl_expr_get_u32(expression, attribute as u16);
        let is_set = |attribute: u32| sys::nftnl_expr_is_set(expression, attribute as u16);
        let string = |attribute: u32| text(sys::nftnl_expr_get_str(expression, attribute as u16));
        let data = |attribute: u32| {
            let mut len = 0;
            let data = sys::nftnl_expr_get(expression, attribute as u16, &mut len);
            bytes(data.cast(), len)
        };

        match string(sys::NFTNL_EXPR_NAME).as_str() {
            "meta" if is_set(sys::NFTNL_EXPR_META_DREG) => Step::Load(
                Field::Meta(number(sys::NFTNL_EXPR_META_KEY)),
                number(sys::NFTNL_EXPR_META_DREG),
            ),
            "meta" if number(sys::NFTNL_EXPR_META_KEY) as i32 == libc::NFT_META_PRIORITY => {
                Step::Classify
            }
            "payload" if is_set(sys::NFTNL_EXPR_PAYLOAD_DREG) => Step::Load(
                Field::Payload(
                    number(sys::NFTNL_EXPR_PAYLOAD_BASE),
                    number(sys::NFTNL_EXPR_PAYLOAD_OFFSET),
                    number(sys::NFTNL_EXPR_PAYLOAD_LEN),
                ),
                number(sys::NFTNL_EXPR_PAYLOAD_DREG),
            ),
            "ct" if is_set(sys::NFTNL_EXPR_CT_DREG) => {
                let field = match number(sys::NFTNL_EXPR_CT_KEY) as i32 {
                    libc::NFT_CT_STATE => Field::ConntrackState,
                    libc::NFT_CT_STATUS => Field::ConntrackStatus,
                    _ => Field::Unknown,
                };
                Step::Load(field, number(sys::NFTNL_EXPR_CT_DREG))
            }
            "fib" => Step::Load(Field::Unknown, number(sys::NFTNL_EXPR_FIB_DREG)),
            "bitwise" if is_set(sys::NFTNL_EXPR_BITWISE_MASK) => Step::Mask {
                from: number(sys::NFTNL_EXPR_BITWISE_SREG),
                to: number(sys::NFTNL_EXPR_BITWISE_DREG),
                mask: data(sys::NFTNL_EXPR_BITWISE_MASK),
                xor: data(sys::NFTNL_EXPR_BITWISE_XOR),
            },

            "cmp" => Step::Compare {
                operator: number(sys::NFTNL_EXPR_CMP_OP),
                register: number(sys::NFTNL_EXPR_CMP_SREG),
                with: data(sys::NFTNL_EXPR_CMP_DATA),
            },
            "range" => Step::Range {
                inverted: number(sys::NFTNL_EXPR_RANGE_OP) != 0,
                register: number(sys::NFTNL_EXPR_RANGE_SREG),
                first: data(sys::NFTNL_EXPR_RANGE_FROM_DATA),
                last: data(sys::NFTNL_EXPR_RANGE_TO_DATA),
            },
            "lookup" => Step::Lookup {
                register: number(sys::NFTNL_EXPR_LOOKUP_SREG),
                set: string(sys::NFTNL_EXPR_LOOKUP_SET),
                inverted: number(sys::NFTNL_EXPR_LOOKUP_FLAGS) & libc::NFT_LOOKUP_F_INV as u32 != 0,
                verdict: is_set(sys::NFTNL_EXPR_LOOKUP_DREG),
            },

            "immediate" if is_set(sys::NFTNL_EXPR_IMM_VERDICT) => {
                let chain = if is_set(sys::NFTNL_EXPR_IMM_CHAIN) {
                    string(sys::NFTNL_EXPR_IMM_CHAIN)
                } else {
                    String::new()
                };
                Step::Decide(Verdict::from_code(
                    number(sys::NFTNL_EXPR_IMM_VERDICT) as i32,
                    chain,
                ))
            }
            "reject" => Step::Decide(Verdict::Drop),
            "nat" | "redir" => Step::Decide(Verdict::Translate),

            "match" => Step::Extension(
                string(sys::NFTNL_EXPR_MT_NAME),
                data(sys::NFTNL_EXPR_MT_INFO),
            ),
            "target" => iptables_target(
                &string(sys::NFTNL_EXPR_TG_NAME),
                &data(sys::NFTNL_EXPR_TG_INFO),
            ),

            "synproxy" => Step::SynProxy,
            "queue" | "tproxy" => Step::Decide(Verdict::Unknown),
            "notrack" => Step::NoTrack,
            "counter" | "log" | "last" | "objref" | "meta" | "ct" | "payload" => Step::Neutral,
            _ => Step::Unknown,
        }
    }
}

fn iptables_target(name: &str, parameters: &[u8]) -> Step {
    match name {
        "REJECT" => Step::Decide(Verdict::Drop),
        "DNAT" | "REDIRECT" => Step::Decide(Verdict::Translate),
        "CLASSIFY" => Step::Classify,
        "SYNPROXY" => Step::SynProxy,
        "NOTRACK" => Step::NoTrack,
        "CT" if has_notrack_flag(parameters) => Step::NoTrack,
        "AUDIT" | "CHECKSUM" | "CONNMARK" | "CONNSECMARK" | "CT" | "DSCP" | "LOG" | "MARK"
        | "NFLOG" | "SECMARK" | "SET" | "TCPMSS" | "TEE" | "TOS" | "TRACE" => Step::Neutral,
        _ => Step::Decide(Verdict::Unknown),
    }
}

/// The parameters of the `CT` target start with its flags (linux/netfilter/xt_CT.h).
fn has_notrack_flag(parameters: &[u8]) -> bool {
    const XT_CT_NOTRACK: u16 = 1;
    parameters
        .first_chunk()
        .is_some_and(|flags| u16::from_ne_bytes(*flags) & XT_CT_NOTRACK != 0)
}

/// Reads the sets that the table's rules refer to.
fn read_sets(socket: &mut Socket, id: TableId<'_>, table: &mut Table) -> Result<(), Error> {
    let mut referenced = Vec::new();
    for step in table.steps() {
        if let Step::Lookup { set, .. } = step {
            referenced.push(set.clone());
        }
    }

    for set in read::sets(socket, id)? {
        if !referenced.contains(&set.name) {
            continue;
        }

        let mut elements = Vec::new();
        read::each_element(socket, id, &set.name, &mut |element| {
            // SAFETY: The element is valid until this closure returns, and any data that we keep is
            // copied.
            elements.push(unsafe { self::element(element) });
        })?;
        elements.sort_by(|a, b| a.key.cmp(&b.key).then(b.ends.cmp(&a.ends)));

        let interval = set.flags & libc::NFT_SET_INTERVAL as u32 != 0;
        table.sets.insert(set.name, Set { interval, elements });
    }
    Ok(())
}

/// # Safety
/// `element` must point to a valid element.
unsafe fn element(element: *mut sys::nftnl_set_elem) -> Element {
    // SAFETY: The caller guarantees that the element is valid.
    unsafe {
        let is_set = |attribute: u32| sys::nftnl_set_elem_is_set(element, attribute as u16);
        let number = |attribute: u32| sys::nftnl_set_elem_get_u32(element, attribute as u16);

        let mut len = 0;
        let key = sys::nftnl_set_elem_get(element, sys::NFTNL_SET_ELEM_KEY as u16, &mut len);
        let key = bytes(key.cast(), len);
        let ends = crate::netlink::intervals::is_end(element);

        let verdict = is_set(sys::NFTNL_SET_ELEM_VERDICT).then(|| {
            let chain = if is_set(sys::NFTNL_SET_ELEM_CHAIN) {
                text(sys::nftnl_set_elem_get_str(
                    element,
                    sys::NFTNL_SET_ELEM_CHAIN as u16,
                ))
            } else {
                String::new()
            };
            Verdict::from_code(number(sys::NFTNL_SET_ELEM_VERDICT) as i32, chain)
        });

        Element {
            key,
            ends,
            spans: is_set(sys::NFTNL_SET_ELEM_KEY_END),
            verdict,
        }
    }
}
