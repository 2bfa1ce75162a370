//! Draws firewalls from the idioms that operators use. Each one admits what
//! docs/reference/firewalls.md requires for the agents themselves, and lets replies out.

use onemac_test_env::Rng;

use super::differences::Causes;
use super::flow::{Group, Protocol, service_ports};
use super::ruleset::{Chain, Ingress, Policy, Ruleset, Text, Tool, text};
use super::site::TRANSLATED_PORT;

pub struct Firewall {
    pub ruleset: Ruleset,
    pub causes: Causes,
}

impl Firewall {
    /// Draws a firewall with many features.
    pub fn complex(seed: u64) -> Self {
        let mut draft = Draft::new(seed);
        draft.add_if(35, Draft::raw_ban);
        draft.add_if(25, Draft::reverse_path_filter);
        draft.add_if(20, Draft::notrack);
        draft.add_if(35, Draft::marks);
        draft.add_if(40, Draft::translation);
        draft.add_if(20, Draft::masquerade);
        draft.add_if(25, Draft::second_input_chain);
        draft.add_if(90, Draft::input);
        draft.add_if(40, Draft::forward);
        draft.add_if(40, Draft::output);
        draft.add_if(35, Draft::ingress_ban);
        draft.finish()
    }

    /// Draws a firewall with one feature, which alone must make the agent adapt.
    pub fn simple(seed: u64) -> Self {
        let features = [
            Draft::input,
            Draft::translation,
            Draft::second_input_chain,
            Draft::output,
            Draft::ban_on_new_flows,
            Draft::ingress_ban,
            Draft::forward,
        ];

        let mut draft = Draft::new(seed);
        features[seed as usize % features.len()](&mut draft);
        draft.finish()
    }

    /// Returns a firewall whose only rule drops the banned clients' packets in prerouting.
    pub fn banning_in_prerouting() -> Self {
        let mut draft = Draft::new(0);
        draft.tool = Tool::Iptables;
        draft.append("raw", "PREROUTING", vec![source(Group::Banned) + discard()]);
        draft.finish()
    }

    /// Returns a firewall that refuses only the new flows of the banned clients. It is strict with
    /// connections that conntrack picks up in the middle.
    pub fn banning_new_flows() -> Self {
        let mut draft = Draft::new(0);
        draft.tool = Tool::Nft;
        let rules = vec![
            established() + accept(),
            cluster_traffic() + accept(),
            icmp() + accept(),
            state("invalid") + discard(),
            new_without_syn() + discard(),
            source(Group::Banned) + state("new") + discard(),
        ];
        draft.append("filter", "INPUT", rules);
        draft.finish()
    }
}

struct Draft {
    rng: Rng,
    tool: Tool,
    chains: Vec<Chain>,
    ingress: Option<Ingress>,
    causes: Causes,
    has_marks: bool,
}

impl Draft {
    fn new(seed: u64) -> Self {
        // Any four seeds in a row cover all tools.
        let tools = [
            Tool::IptablesLegacy,
            Tool::Nft,
            Tool::Iptables,
            Tool::NftByFamily,
        ];
        Self {
            rng: Rng::new(seed),
            tool: tools[seed as usize % tools.len()],
            chains: Vec::new(),
            ingress: None,
            causes: Causes::default(),
            has_marks: false,
        }
    }

    fn finish(self) -> Firewall {
        Firewall {
            ruleset: Ruleset {
                tool: self.tool,
                chains: self.chains,
                ingress: self.ingress,
            },
            causes: self.causes,
        }
    }

    /// A blocklist before or after the agent's own ingress chain, whose priority is -500.
    fn ingress_ban(&mut self) {
        let group = self.one_of(&Group::ALL);
        self.ingress = Some(Ingress {
            family: self.one_of(&["netdev", "inet"]),
            priority: self.one_of(&[-600, -450, -150, 0]),
            rule: source(group) + self.some_ports() + discard(),
        });
    }

    fn raw_ban(&mut self) {
        let rule = self.clients() + self.some_ports() + discard();
        let table = self.one_of(&["raw", "mangle"]);
        self.append(table, "PREROUTING", vec![rule]);
    }

    /// Replies through a gateway arrive on another interface than the route back, so eth0 is named.
    fn reverse_path_filter(&mut self) {
        let spoofed = text("fib saddr . iif oif missing", "-m rpfilter --invert");
        let rules = vec![icmp() + accept(), from_eth0() + spoofed + discard()];
        self.append("raw", "PREROUTING", rules);
    }

    fn notrack(&mut self) {
        let protocol = self.one_of(&[Protocol::Udp, Protocol::Udp, Protocol::Tcp]);
        let list = self.port_list();
        let notrack = || text("notrack", "-j CT --notrack");

        let requests = ports(protocol, "dport", &list) + notrack();
        self.append("raw", "PREROUTING", vec![requests]);
        let replies = ports(protocol, "sport", &list) + notrack();
        self.append("raw", "OUTPUT", vec![replies]);

        self.causes.untracked.insert(protocol, list);
    }

    /// Marks some clients' connections, and copies the mark to their packets, as for policy routing.
    fn marks(&mut self) {
        let restore = || text("meta mark set ct mark", "-j CONNMARK --restore-mark");
        let set = text("ct mark set 7", "-j CONNMARK --set-mark 7");

        let rules = vec![self.clients() + state("new") + set, restore()];
        self.append("mangle", "PREROUTING", rules);
        let chain = self.one_of(&["OUTPUT", "POSTROUTING"]);
        self.append("mangle", chain, vec![restore()]);
        self.has_marks = true;
    }

    fn translation(&mut self) {
        let port = TRANSLATED_PORT;
        let targets = [
            text(
                format!("redirect to :{port}"),
                format!("-j REDIRECT --to-ports {port}"),
            ),
            text(
                format!("dnat $IP to $INNER:{port}"),
                format!("-j DNAT --to-destination $INNER:{port}"),
            ),
        ];

        let mut rules = vec![text("$IP daddr $UNTRANSLATED", "-d $UNTRANSLATED") + accept()];
        for protocol in Protocol::ALL {
            let list = self.port_list();
            let matched = ports(protocol, "dport", &list);
            rules.push(self.destination() + matched + self.one_of(&targets));
            self.causes.translated.insert(protocol, list);
        }
        self.append("nat", "PREROUTING", rules);
    }

    fn masquerade(&mut self) {
        let rule = text("oifname eth0 masquerade", "-o eth0 -j MASQUERADE");
        self.append("nat", "POSTROUTING", vec![rule]);
    }

    /// A chain of another program, such as fail2ban, before or after the main one.
    fn second_input_chain(&mut self) {
        let rule = self.clients() + self.some_ports() + discard();
        let priority = self.one_of(&[-150, -1, 50, 200]);
        self.append("mangle", "INPUT", vec![rule]).priority = priority;
    }

    fn ban_on_new_flows(&mut self) {
        let rule = self.clients() + state("new") + self.refusal();
        self.append("filter", "INPUT", vec![rule]);
    }

    fn input(&mut self) {
        let is_stateful = self.chance(75);
        let mut rules = vec![
            text("iif lo", "-i lo") + accept(),
            icmp() + accept(),
            cluster_traffic() + accept(),
        ];

        if self.chance(30) {
            rules.push(self.jump_to_bans());
        }
        if is_stateful {
            rules.extend(self.state_rules());
        }
        if self.chance(20) {
            rules.push(text("iifname != eth0", "! -i eth0") + discard());
        }
        for _ in 0..self.rng.below(3) {
            let only_new = self.maybe(state("new"));
            rules.push(self.clients() + self.some_ports() + only_new + self.refusal());
        }

        let openings = self.openings(is_stateful);
        if self.chance(40) {
            self.chains.push(Chain::regular("services", openings));
            rules.push(self.one_of(&[
                text("jump filter_services", "-j services"),
                text(
                    "iifname vmap { eth0 : jump filter_services }",
                    "-i eth0 -j services",
                ),
                text("iifname eth0 goto filter_services", "-i eth0 -g services"),
            ]));
        } else {
            rules.extend(openings);
        }

        if self.chance(20) {
            let reset = text("reject with tcp reset", "-j REJECT --reject-with tcp-reset");
            rules.push(ports(Protocol::Tcp, "dport", &self.port_list()) + reset);
        }
        if self.chance(30) {
            rules.push(self.refusal());
        }
        let policy = self.one_of(&[Policy::Drop, Policy::Drop, Policy::Accept]);
        let priority = self.one_of(&[0, 0, 10]);
        let chain = self.append("filter", "INPUT", rules);
        chain.policy = Some(policy);
        chain.priority = priority;
    }

    fn jump_to_bans(&mut self) -> Text {
        let banned = text("$IP saddr @banned$V", "-s $Banned");
        let rules = vec![banned + self.refusal(), text("return", "-j RETURN")];
        self.chains.push(Chain::regular("bans", rules));
        self.some_ports() + text("jump filter_bans", "-j bans")
    }

    fn state_rules(&mut self) -> Vec<Text> {
        let as_map = text(
            "ct state vmap { established : accept, related : accept, invalid : drop }",
            "-m state --state ESTABLISHED,RELATED -j ACCEPT\n-m state --state INVALID -j DROP",
        );

        let mut rules = vec![self.one_of(&[established() + accept(), as_map])];
        if self.chance(40) {
            rules.push(state("invalid") + discard());
        }
        if self.chance(40) {
            rules.push(new_without_syn() + discard());
        }
        rules
    }

    /// A firewall without a rule for established flows must admit more than their first packets.
    fn openings(&mut self, is_stateful: bool) -> Vec<Text> {
        let mut rules = Vec::new();
        for protocol in Protocol::ALL.repeat(2) {
            let mut list = self.port_list();
            if self.chance(50) {
                list.push(TRANSLATED_PORT);
            }

            let clients = self.clients();
            let mut rule = self.destination() + self.maybe(clients);
            rule = rule + ports(protocol, "dport", &list);
            if is_stateful {
                rule = rule + self.maybe(state("new"));
            }
            rules.push(rule + accept());
        }

        if self.chance(30) {
            rules.push(self.verdicts_by_port());
        }
        if self.chance(30) {
            rules.push(translated() + accept());
        }
        if self.has_marks {
            let marked = self.one_of(&[
                text("ct mark 7", "-m connmark --mark 7"),
                text("meta mark 7", "-m mark --mark 7"),
            ]);
            let verdict = self.one_of(&[accept(), discard()]);
            rules.insert(0, marked + verdict);
        }
        rules
    }

    fn verdicts_by_port(&mut self) -> Text {
        let protocol = self.one_of(&Protocol::ALL).name();
        let mut elements = Vec::new();
        let mut lines = Vec::new();
        for port in self.port_list() {
            let verdict = self.one_of(&["accept", "drop"]);
            elements.push(format!("{port} : {verdict}"));
            let target = verdict.to_uppercase();
            lines.push(format!("-p {protocol} --dport {port} -j {target}"));
        }

        let map = format!("{protocol} dport vmap {{ {} }}", elements.join(", "));
        text(map, lines.join("\n"))
    }

    fn forward(&mut self) {
        let mut rules = Vec::new();
        if self.chance(60) {
            let group = self.one_of(&Group::ALL);
            rules.push(source(group) + self.refusal());
            self.causes.not_forwarded.push(group);
        }

        let policy = self.one_of(&[Policy::Drop, Policy::Drop, Policy::Drop, Policy::Accept]);
        if self.chance(70) {
            rules.push(translated() + accept());
        } else if policy == Policy::Drop {
            // As with ufw before `ufw route allow`.
            rules.push(established() + accept());
            self.causes.not_forwarded = Group::ALL.into();
        }
        self.append("filter", "FORWARD", rules).policy = Some(policy);
    }

    fn output(&mut self) {
        let mut rules = vec![
            text("oif lo", "-o lo") + accept(),
            icmp() + accept(),
            cluster_traffic() + accept(),
            established() + accept(),
        ];
        for (&protocol, list) in &self.causes.untracked {
            rules.push(ports(protocol, "sport", list) + accept());
        }
        self.append("filter", "OUTPUT", rules).policy = Some(Policy::Drop);
    }

    /// Adds rules to a base chain, which is created if necessary.
    fn append(&mut self, table: &'static str, name: &'static str, rules: Vec<Text>) -> &mut Chain {
        let is_wanted = |chain: &Chain| chain.table == table && chain.name == name;
        let index = self.chains.iter().position(is_wanted).unwrap_or_else(|| {
            self.chains.push(Chain::base(table, name, Vec::new()));
            self.chains.len() - 1
        });

        let chain = &mut self.chains[index];
        chain.rules.extend(rules);
        chain
    }

    fn clients(&mut self) -> Text {
        self.one_of(&[
            source(Group::Office),
            source(Group::Public),
            text("$IP saddr @banned$V", "-s $Banned"),
            text("$IP saddr { $Office, $Banned }", "-s $Office,$Banned"),
        ])
    }

    /// Returns one of the ways to say that a packet is for this host.
    fn destination(&mut self) -> Text {
        self.one_of(&[
            Text::default(),
            from_eth0(),
            text("fib daddr type local", "-m addrtype --dst-type LOCAL"),
            text("$IP daddr { $ADDRESSES }", "-d $ADDRESSES"),
        ])
    }

    fn some_ports(&mut self) -> Text {
        let protocol = self.one_of(&Protocol::ALL);
        let list = self.port_list();
        self.maybe(ports(protocol, "dport", &list))
    }

    fn port_list(&mut self) -> Vec<u16> {
        let mut list = service_ports();
        let certain = self.one_of(&list);
        list.retain(|&port| port == certain || self.chance(45));
        list
    }

    fn refusal(&mut self) -> Text {
        self.one_of(&[discard(), text("reject", "-j REJECT")])
    }

    fn add_if(&mut self, percent: usize, feature: fn(&mut Self)) {
        if self.chance(percent) {
            feature(self);
        }
    }

    fn maybe(&mut self, part: Text) -> Text {
        self.one_of(&[part, Text::default()])
    }

    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.below(choices.len())].clone()
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.rng.below(100) < percent
    }
}

fn accept() -> Text {
    text("accept", "-j ACCEPT")
}

fn discard() -> Text {
    text("drop", "-j DROP")
}

fn source(group: Group) -> Text {
    text(format!("$IP saddr ${group:?}"), format!("-s ${group:?}"))
}

/// `field` is `dport` or `sport`.
fn ports(protocol: Protocol, field: &str, list: &[u16]) -> Text {
    let protocol = protocol.name();
    let list: Vec<String> = list.iter().map(u16::to_string).collect();
    let list = list.join(",");
    text(
        format!("{protocol} {field} {{ {list} }}"),
        format!("-p {protocol} -m multiport --{field}s {list}"),
    )
}

fn state(states: &str) -> Text {
    text(
        format!("ct state {states}"),
        format!("-m conntrack --ctstate {}", states.to_uppercase()),
    )
}

fn established() -> Text {
    state("established,related")
}

fn translated() -> Text {
    text("ct status dnat", "-m conntrack --ctstate DNAT")
}

fn new_without_syn() -> Text {
    text("tcp flags & (fin|syn|rst|ack) != syn", "-p tcp ! --syn") + state("new")
}

fn from_eth0() -> Text {
    text("iifname eth0", "-i eth0")
}

fn icmp() -> Text {
    text("meta l4proto $ICMP", "-p $ICMP")
}

/// Gossip and delivery probes.
fn cluster_traffic() -> Text {
    ports(Protocol::Udp, "dport", &[7946])
}
