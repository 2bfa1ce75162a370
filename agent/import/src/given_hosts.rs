//! Completes the hosts of an import with those that the operator has given as `--host`.

use std::net::IpAddr;

use onemac_config::address_fault;

use crate::assemble::{Director, is_valid_interface, valid_hostname};
use crate::notes::{ImportErrors, Note};

/// A host that the operator has described.
#[derive(Clone, Debug)]
pub struct GivenHost {
    /// Its name, which defaults to that of its file.
    pub name: Option<String>,
    /// Its own address.
    pub address: IpAddr,
    /// The interface on which its clients arrive, which defaults to the one in its file.
    pub interface: Option<String>,
}

/// Matches the given hosts to the `known` ones by name or address, and the rest in order.
pub(crate) fn apply(
    given: &[GivenHost],
    known: &mut Vec<Director>,
    vips: &[IpAddr],
) -> Result<(), ImportErrors> {
    let mut matched = Vec::new();
    for (index, host) in given.iter().enumerate() {
        validate(host, &given[..index], vips).map_err(|why| error(host, &why))?;

        let found = find(host, known);
        if found.is_some() && matched.contains(&found) {
            return Err(error(host, "an earlier --host describes the same node"));
        }
        matched.push(found);
    }

    let mut unmatched = (0..).filter(|index| !matched.contains(&Some(*index)));
    for (host, found) in given.iter().zip(&matched) {
        let index = found.or_else(|| unmatched.next()).unwrap_or_default();
        if index == known.len() {
            known.push(Director::default());
        }

        known[index] = Director {
            name: host.name.clone().or(known[index].name.take()),
            is_named_after_file: host.name.is_none() && known[index].is_named_after_file,
            address: Some(host.address),
            interface: host.interface.clone(),
        };
    }
    Ok(())
}

fn find(host: &GivenHost, known: &[Director]) -> Option<usize> {
    let by_name = known
        .iter()
        .position(|other| has_name(host, other.name.as_deref()));
    by_name.or_else(|| {
        known
            .iter()
            .position(|other| other.address == Some(host.address))
    })
}

/// Compares names as the config will have them, because a file's name may have other characters.
fn has_name(host: &GivenHost, name: Option<&str>) -> bool {
    match (&host.name, name.and_then(valid_hostname)) {
        (Some(own), Some(name)) => own.eq_ignore_ascii_case(&name),
        _ => false,
    }
}

fn validate(host: &GivenHost, earlier: &[GivenHost], vips: &[IpAddr]) -> Result<(), String> {
    if let Some(fault) = address_fault(host.address) {
        return Err(format!("this is {fault}. Give the host's own address"));
    }
    if vips.contains(&host.address) {
        return Err("this is a VIP. Give the host's own address".into());
    }

    if let Some(name) = &host.name
        && valid_hostname(name) != host.name
    {
        return Err(format!(
            "`{name}` is not a hostname. Use letters, digits, `-` and `.`"
        ));
    }
    if let Some(interface) = &host.interface
        && !is_valid_interface(interface)
    {
        return Err(format!(
            "`{interface}` cannot receive client traffic. Name a NIC such as eth0"
        ));
    }

    for other in earlier {
        if other.address == host.address || has_name(host, other.name.as_deref()) {
            return Err("an earlier --host has the same name or address".into());
        }
        if other.address.is_ipv4() != host.address.is_ipv4() {
            return Err("the addresses of all hosts must have the same IP version".into());
        }
    }
    Ok(())
}

fn error(host: &GivenHost, why: &str) -> ImportErrors {
    ImportErrors::one(Note::general(format!("--host {}: {why}", host.address)))
}
