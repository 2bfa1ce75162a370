//! Tests that our own transactions are told from those of other programs, whether or not they change
//! anything. Requires root.

use onemac_rules::{DesiredState, netlink::Netfilter, ruleset};

use crate::common::*;

/// A transaction that changes the ruleset the first time, and nothing when it is repeated.
type Repeatable = fn(&mut Netfilter, &DesiredState);

fn flush_a_set(netfilter: &mut Netfilter, _: &DesiredState) {
    netfilter.drop_lease().unwrap();
}

fn add_elements(netfilter: &mut Netfilter, installed: &DesiredState) {
    let to = DesiredState {
        remote_connections: remote_connections(),
        lease: None,
        ..installed.clone()
    };
    netfilter.change(installed, &to).unwrap();
}

fn flush_a_chain(netfilter: &mut Netfilter, installed: &DesiredState) {
    let from = ruleset(installed);
    let mut to = from.clone();
    let mut chains = to.tables[0].chains.iter_mut();
    let leased = chains.find(|chain| chain.name == "leased").unwrap();
    leased.rules.clear();
    assert!(netfilter.update(&from, &to).unwrap());
}

/// Runs `test` for each such transaction, with a function that commits it.
fn for_each_transaction(test: impl Fn(&mut Netfilter, &dyn Fn(&mut Netfilter), &str) + Sync) {
    let transactions: [(&str, Repeatable); 3] = [
        ("flushing a set", flush_a_set),
        ("adding elements", add_elements),
        ("flushing a chain", flush_a_chain),
    ];

    for (name, transaction) in transactions {
        in_namespace(|| {
            let installed = DesiredState {
                remote_connections: Default::default(),
                lease: Some(lease()),
                ..dual_stack()
            };
            let mut netfilter = Netfilter::open().unwrap();
            netfilter.install(&ruleset(&installed)).unwrap();

            let commit = |netfilter: &mut Netfilter| transaction(netfilter, &installed);
            test(&mut netfilter, &commit, name);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn own_transaction_needs_no_verification() {
    for_each_transaction(|netfilter, commit, name| {
        let before = netfilter.generation().unwrap();
        for attempt in ["first", "second"] {
            commit(netfilter);
            assert_eq!(netfilter.generation().unwrap(), before + 1, "{name}");

            let is_suspected = netfilter.needs_verification().unwrap();
            assert!(!is_suspected, "after {name} for the {attempt} time");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn transaction_without_effect_hides_no_change_by_another_program() {
    for_each_transaction(|netfilter, commit, name| {
        commit(netfilter);
        run("nft", &["add chain netdev onemac other"]);
        commit(netfilter);
        assert!(netfilter.needs_verification().unwrap(), "after {name}");
    });
}
