//! Assigns slices to hosts using balanced rendezvous hashing with a home table.
//!
//! The assignment is a pure function of the cluster name, the service, the configured hosts and
//! their weights, and which hosts are currently eligible. It is specified separately in
//! `docs/internals/ownership.md`, with test vectors from an independent script. In short:
//!
//! 1. Every (slice, host) pair has a BLAKE3 score.
//! 2. The *home* table gives each configured host its quota of slices, highest scores first.
//! 3. Eligible hosts keep their home slices. The slices of the other hosts are distributed, again
//!    by score, among the eligible hosts that are below their quota.
//!
//! Because of step 3, the first failure in a complete cluster moves only the failed host's slices.
//! A reduced percentage counts only in that step too, so the other hosts keep their home slices.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

/// Domain separation string for the scores. It must change whenever the algorithm does.
const CONTEXT: &[u8] = b"onemac/ownership/1";

/// The owner of each slice of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    hosts: Vec<String>,
    /// For each slice, the owner's index in `hosts`, or `NO_OWNER` if no host is eligible.
    owners: Vec<u16>,
}

const NO_OWNER: u16 = u16::MAX;

impl Table {
    /// Returns the owner of `slice`, or `None` if no host is eligible or the slice does not exist.
    pub fn owner(&self, slice: u32) -> Option<&str> {
        let index = *self.owners.get(slice as usize)?;
        self.hosts.get(usize::from(index)).map(String::as_str)
    }

    /// Returns the slices owned by `host`, in ascending order.
    pub fn slices_of<'a>(&'a self, host: &'a str) -> impl Iterator<Item = u32> + 'a {
        (0..self.owners.len() as u32).filter(move |&s| self.owner(s) == Some(host))
    }

    /// Returns the number of slices.
    pub fn slice_count(&self) -> u32 {
        self.owners.len() as u32
    }
}

/// A configured host, as input to the ownership calculation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The host's share relative to the other hosts, in the range 0..=100. A host with weight 0
    /// owns no slices.
    pub weight: u8,
    /// The percentage of its weight that the host currently asks for, in the range 1..=100.
    pub percent: u8,
    /// Whether the host may currently own slices, meaning that it is alive, serving and healthy for
    /// this service.
    pub eligible: bool,
}

/// Computes the table for one service.
///
/// `hosts` contains every configured host, and `slices` is the number of slices. The cost is one
/// BLAKE3 stream of `8 * slices` bytes per host, plus sorting the (slice, host) pairs that are
/// considered for assignment.
pub fn table(
    cluster: &str,
    service: &str,
    hosts: &BTreeMap<String, Candidate>,
    slices: u32,
) -> Table {
    let scores: Vec<Vec<u64>> = hosts
        .keys()
        .map(|host| scores(cluster, service, host, slices))
        .collect();
    let weights: Vec<u64> = hosts.values().map(|c| u64::from(c.weight)).collect();

    let mut home = vec![NO_OWNER; slices as usize];
    let home_quotas = quotas(&weights, &vec![0; weights.len()], slices);
    assign_unowned(&mut home, &scores, home_quotas);

    let all_have_full_weight = hosts
        .values()
        .all(|host| host.weight == 0 || (host.eligible && host.percent == 100));
    let owners = if all_have_full_weight {
        home
    } else {
        refill(&home, &scores, &current_weights(hosts, slices), slices)
    };
    Table {
        hosts: hosts.keys().cloned().collect(),
        owners,
    }
}

/// Returns each host's weight times its percentage, or 0 if it is not eligible.
///
/// A percentage never takes a host's last slice, because that would change its role and leave it
/// without any load to measure.
fn current_weights(hosts: &BTreeMap<String, Candidate>, slices: u32) -> Vec<u64> {
    let eligible = hosts.values().filter(|host| host.eligible);
    let total: u64 = eligible.map(|host| u64::from(host.weight) * 100).sum();
    let one_slice = total.div_ceil(u64::from(slices.max(1)));

    let weights = hosts.values().map(|host| {
        if !host.eligible {
            return 0;
        }
        let weight = u64::from(host.weight);
        let reduced = weight * u64::from(host.percent);
        reduced.max(one_slice).min(weight * 100)
    });
    weights.collect()
}

/// Lets eligible hosts keep their home slices, up to their quota, and distributes the rest.
fn refill(home: &[u16], scores: &[Vec<u64>], weights: &[u64], slices: u32) -> Vec<u16> {
    let mut held: Vec<Vec<u32>> = vec![Vec::new(); scores.len()];
    for (slice, &host) in home.iter().enumerate() {
        if host != NO_OWNER {
            held[usize::from(host)].push(slice as u32);
        }
    }

    let counts: Vec<u64> = held.iter().map(|h| h.len() as u64).collect();
    let mut quotas = quotas(weights, &counts, slices);

    let mut owners = vec![NO_OWNER; home.len()];
    for (host, mut kept) in held.into_iter().enumerate() {
        kept.sort_by_key(|&slice| (Reverse(scores[host][slice as usize]), slice));
        kept.truncate(quotas[host] as usize);
        quotas[host] -= kept.len() as u64;
        for slice in kept {
            owners[slice as usize] = host as u16;
        }
    }

    assign_unowned(&mut owners, scores, quotas);
    owners
}

/// Assigns every unowned slice to a host with remaining quota, taking (slice, host) pairs in
/// descending order of score. Ties are broken by host name and then by slice.
///
/// Scores are uniformly distributed, so the pairs are processed in score bands of about four pairs
/// per slice. Most slices get an owner in the top band, and the pairs below it never need sorting.
fn assign_unowned(owners: &mut [u16], scores: &[Vec<u64>], mut quotas: Vec<u64>) {
    let mut free: Vec<usize> = (0..owners.len()).collect();
    let mut pairs: Vec<(u64, u16, u32)> = Vec::new();
    let mut highest = u64::MAX;

    loop {
        free.retain(|&slice| owners[slice] == NO_OWNER);
        let below_quota: Vec<usize> = (0..quotas.len()).filter(|&host| quotas[host] > 0).collect();
        if free.is_empty() || below_quota.is_empty() {
            return;
        }

        let band_width = (highest / below_quota.len() as u64).saturating_mul(4);
        let lowest = highest.saturating_sub(band_width);
        for host in below_quota {
            for &slice in &free {
                let score = scores[host][slice];
                if (lowest..=highest).contains(&score) {
                    pairs.push((score, host as u16, slice as u32));
                }
            }
        }

        pairs.sort_unstable_by_key(|&(score, host, slice)| (Reverse(score), host, slice));
        for (_, host, slice) in pairs.drain(..) {
            let quota = &mut quotas[usize::from(host)];
            if owners[slice as usize] == NO_OWNER && *quota > 0 {
                owners[slice as usize] = host;
                *quota -= 1;
            }
        }

        let Some(next) = lowest.checked_sub(1) else {
            return;
        };
        highest = next;
    }
}

/// Returns each host's quota of slices: its exact share rounded down, or rounded up while there are
/// slices left over.
///
/// Hosts whose home slices (`held`) exceed their rounded-down share are rounded up first, so that
/// rounding moves no slices. The rest are ordered by largest remainder and then by name.
fn quotas(weights: &[u64], held: &[u64], slices: u32) -> Vec<u64> {
    let total: u64 = weights.iter().sum();
    if total == 0 {
        return vec![0; weights.len()];
    }

    let slices = u64::from(slices);
    let mut quotas: Vec<u64> = weights
        .iter()
        .map(|weight| slices * weight / total)
        .collect();

    let mut rounding_order: Vec<usize> = (0..weights.len())
        .filter(|&host| weights[host] > 0)
        .collect();
    rounding_order.sort_by_key(|&host| {
        let remainder = (slices * weights[host]) % total;
        let avoids_move = held[host] > quotas[host] && remainder > 0;
        (Reverse(avoids_move), Reverse(remainder), host)
    });

    let left_over = slices - quotas.iter().sum::<u64>();
    for &host in rounding_order.iter().take(left_over as usize) {
        quotas[host] += 1;
    }
    quotas
}

/// Returns a host's score for each slice, by splitting a BLAKE3 stream into little-endian 64-bit
/// integers.
fn scores(cluster: &str, service: &str, host: &str, slices: u32) -> Vec<u64> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(CONTEXT);
    for name in [cluster, service, host] {
        // The config limits names to 63 bytes, so a one-byte length is enough.
        hasher.update(&[name.len() as u8]);
        hasher.update(name.as_bytes());
    }

    let mut bytes = vec![0u8; slices as usize * 8];
    hasher.finalize_xof().fill(&mut bytes);

    let (words, _) = bytes.as_chunks::<8>();
    words.iter().copied().map(u64::from_le_bytes).collect()
}
