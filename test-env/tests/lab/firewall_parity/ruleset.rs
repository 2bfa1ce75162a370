//! A firewall that can be written for nft or for iptables, and loaded on a host.

use std::fmt;
use std::ops::Add;

use anyhow::Result;
use onemac_test_env::{Host, Lab};
use onemac_testkit::command::run_with_input;

use super::flow::{Family, Group};
use super::site::{inner_address, own_address, untranslated_address};

const TABLES: [&str; 4] = ["raw", "mangle", "nat", "filter"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    /// nft, with one `inet` table.
    Nft,
    /// nft, with an `ip` and an `ip6` table.
    NftByFamily,
    Iptables,
    IptablesLegacy,
}

/// A rule or a part of one, in both syntaxes. [`for_family`] replaces the words that begin with `$`.
/// A rule for iptables may have several lines.
#[derive(Clone, Debug, Default)]
pub struct Text {
    nft: String,
    iptables: String,
}

pub fn text(nft: impl Into<String>, iptables: impl Into<String>) -> Text {
    Text {
        nft: nft.into(),
        iptables: iptables.into(),
    }
}

impl Add for Text {
    type Output = Self;

    fn add(self, next: Self) -> Self {
        let join = |first: &str, second: &str| format!("{first} {second}").trim().to_owned();
        text(
            join(&self.nft, &next.nft),
            join(&self.iptables, &next.iptables),
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Accept,
    Drop,
}

/// A chain, named as in iptables. nft gets the name `TABLE_NAME`.
#[derive(Debug)]
pub struct Chain {
    pub table: &'static str,
    pub name: &'static str,
    /// `None` for a chain that is only jumped to.
    pub policy: Option<Policy>,
    /// Only nft can choose this.
    pub priority: i32,
    pub rules: Vec<Text>,
}

impl Chain {
    /// Returns an accepting base chain at the table's usual priority.
    pub fn base(table: &'static str, name: &'static str, rules: Vec<Text>) -> Self {
        let priority = match (table, name) {
            ("raw", _) => -300,
            ("mangle", _) => -150,
            ("nat", "POSTROUTING") => 100,
            ("nat", _) => -100,
            _ => 0,
        };
        Self {
            table,
            name,
            policy: Some(Policy::Accept),
            priority,
            rules,
        }
    }

    pub fn regular(name: &'static str, rules: Vec<Text>) -> Self {
        Self {
            policy: None,
            ..Self::base("filter", name, rules)
        }
    }

    fn nft(&self, families: &[Family], lab: &Lab) -> String {
        let mut lines = Vec::new();
        if let Some(policy) = self.policy {
            let kind = match (self.table, self.name) {
                ("nat", _) => "nat",
                ("mangle", "OUTPUT") => "route",
                _ => "filter",
            };
            let (hook, priority) = (self.name, self.priority);
            let line = format!("type {kind} hook {hook} priority {priority}; policy {policy:?};");
            lines.push(line.to_lowercase());
        }

        for rule in &self.rules {
            let for_one = |&family| for_family(&rule.nft, family, lab);
            let mut variants: Vec<String> = families.iter().map(for_one).collect();
            variants.dedup();
            lines.extend(variants);
        }

        let body = lines.join("\n    ");
        format!(
            "  chain {}_{} {{\n    {body}\n  }}\n",
            self.table, self.name
        )
    }
}

#[derive(Debug)]
pub struct Ruleset {
    pub tool: Tool,
    pub chains: Vec<Chain>,
    /// A chain at the ingress hook of eth0, which nft adds beside any tool.
    pub ingress: Option<Ingress>,
}

#[derive(Debug)]
pub struct Ingress {
    /// `netdev` or `inet`.
    pub family: &'static str,
    pub priority: i32,
    pub rule: Text,
}

impl Ingress {
    fn load_script(&self, lab: &Lab) -> Script {
        let Self {
            family, priority, ..
        } = self;
        let rules = Family::ALL.map(|version| for_family(&self.rule.nft, version, lab));

        nft(format!(
            "table {family} blocklist {{\n  chain ingress {{\n    \
             type filter hook ingress device eth0 priority {priority};\n    {}\n  }}\n}}\n",
            rules.join("\n    ")
        ))
    }

    fn removal_script(&self) -> Script {
        let table = format!("table {} blocklist", self.family);
        nft(format!("{table}\ndelete {table}\n"))
    }
}

/// The input of a program that loads rules.
pub struct Script {
    program: String,
    input: String,
}

impl fmt::Display for Script {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} <<END\n{}END", self.program, self.input)
    }
}

impl Script {
    pub fn run(&self, host: &Host) -> Result<()> {
        let mut shell = host.netns().command("sh");
        run_with_input(shell.args(["-c", &self.program]), &self.input).map(drop)
    }
}

impl Ruleset {
    pub fn load_scripts(&self, lab: &Lab) -> Vec<Script> {
        let mut scripts = self.load_chains(lab);
        scripts.extend(self.ingress.iter().map(|it| it.load_script(lab)));
        scripts
    }

    pub fn removal_scripts(&self) -> Vec<Script> {
        let mut scripts = self.remove_chains();
        scripts.extend(self.ingress.iter().map(Ingress::removal_script));
        scripts
    }

    fn load_chains(&self, lab: &Lab) -> Vec<Script> {
        match self.tool {
            Tool::Nft => vec![nft(self.nft_table("inet", &Family::ALL, lab))],
            Tool::NftByFamily => vec![nft(self.nft_table("ip", &[Family::V4], lab)
                + &self.nft_table("ip6", &[Family::V6], lab))],
            Tool::Iptables | Tool::IptablesLegacy => Family::ALL
                .map(|family| self.restore(family, for_family(&self.iptables(), family, lab)))
                .into(),
        }
    }

    /// A legacy table cannot be removed, so it is emptied, and its policies are reset.
    fn remove_chains(&self) -> Vec<Script> {
        if self.tool == Tool::IptablesLegacy {
            let base_chains = self.chains.iter().filter(|chain| chain.policy.is_some());
            let emptied = |chain: &Chain| Chain::base(chain.table, chain.name, Vec::new());
            let empty = Self {
                tool: self.tool,
                chains: base_chains.map(emptied).collect(),
                ingress: None,
            };
            return Family::ALL
                .map(|family| self.restore(family, empty.iptables()))
                .into();
        }

        let mut input = String::new();
        for family in ["inet", "ip", "ip6"] {
            for table in self.tables().chain(["firewall"]) {
                input += &format!("table {family} {table}\ndelete table {family} {table}\n");
            }
        }
        vec![nft(input)]
    }

    fn tables(&self) -> impl Iterator<Item = &'static str> {
        let is_used = |table: &&str| self.chains.iter().any(|chain| chain.table == *table);
        TABLES.into_iter().filter(is_used)
    }

    fn nft_table(&self, name: &str, families: &[Family], lab: &Lab) -> String {
        let set = "  set banned$V { type ipv$V_addr; flags interval; elements = { $Banned }; }\n";

        let mut table = format!("table {name} firewall {{\n");
        table.extend(families.iter().map(|&family| for_family(set, family, lab)));
        table.extend(self.chains.iter().map(|chain| chain.nft(families, lab)));
        table + "}\n"
    }

    fn iptables(&self) -> String {
        let mut input = String::new();
        for table in self.tables() {
            let chains = || self.chains.iter().filter(|chain| chain.table == table);

            input += &format!("*{table}\n");
            for chain in chains() {
                let policy = match chain.policy {
                    Some(Policy::Accept) => "ACCEPT",
                    Some(Policy::Drop) => "DROP",
                    None => "-",
                };
                input += &format!(":{} {policy} [0:0]\n", chain.name);
            }
            for chain in chains() {
                let lines = chain.rules.iter().flat_map(|rule| rule.iptables.lines());
                input.extend(lines.map(|line| format!("-A {} {line}\n", chain.name)));
            }
            input += "COMMIT\n";
        }
        input
    }

    fn restore(&self, family: Family, input: String) -> Script {
        let name = family.choose("iptables", "ip6tables");
        let program = match self.tool {
            Tool::IptablesLegacy => format!("{name}-legacy-restore --wait"),
            _ => format!("{name}-nft-restore"),
        };
        Script { program, input }
    }
}

fn nft(input: String) -> Script {
    Script {
        program: "nft -f -".to_owned(),
        input,
    }
}

fn for_family(template: &str, family: Family, lab: &Lab) -> String {
    let mut addresses = vec![family.vip(), untranslated_address(family)];
    addresses.extend(lab.hosts().iter().map(|host| own_address(host, family)));
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let inner = inner_address(family);

    let mut result = template
        .replace("$IP", family.choose("ip", "ip6"))
        .replace("$V", family.choose("4", "6"))
        .replace("$ICMP", family.choose("icmp", "ipv6-icmp"))
        .replace("$ADDRESSES", &addresses.join(","))
        .replace("$UNTRANSLATED", &untranslated_address(family).to_string())
        .replace(
            "$INNER",
            &family.choose(inner.to_string(), format!("[{inner}]")),
        );
    for group in Group::ALL {
        result = result.replace(&format!("${group:?}"), &group.subnet(family));
    }
    result
}
