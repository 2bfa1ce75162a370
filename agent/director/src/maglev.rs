//! Distributes client slots among servers using Maglev hashing (Eisenbud et al., "Maglev: A Fast
//! and Reliable Software Network Load Balancer", NSDI 2016, section 3.4).
//!
//! The same servers and weights always produce the same slots, on every host and across restarts.
//! When a server is removed, the others keep nearly all of their slots.

/// Returns the index into `servers` for each slot. `servers` holds names and weights, and `slots`
/// must be a prime number. The result is empty if all weights are zero.
pub fn slots(servers: &[(String, u16)], slots: u32) -> Vec<u16> {
    let heaviest = servers
        .iter()
        .map(|(_, weight)| u32::from(*weight))
        .max()
        .unwrap_or(0);
    if heaviest == 0 || slots < 2 {
        return Vec::new();
    }

    let mut permutations: Vec<Permutation> = (0..)
        .zip(servers)
        .filter(|(_, (_, weight))| *weight > 0)
        .map(|(index, (name, weight))| Permutation::new(index, name, u32::from(*weight), slots))
        .collect();
    // The order decides which server wins a contested slot, so it must not depend on the order in
    // the configuration.
    permutations.sort_by_key(|server| server.digest);

    let mut taken: Vec<Option<u16>> = vec![None; slots as usize];
    let mut free = slots;
    loop {
        for server in &mut permutations {
            // The server with the highest weight gets a turn in every round, and the others in
            // proportion to their weights.
            server.credit += server.weight;
            if server.credit < heaviest {
                continue;
            }
            server.credit -= heaviest;

            let slot = server.next_free_slot(&taken, slots);
            taken[slot] = Some(server.index);
            free -= 1;
            if free == 0 {
                return taken.into_iter().flatten().collect();
            }
        }
    }
}

/// Assigns slots while some servers that have a weight in `usual` have none in `now`. The remaining
/// servers take over those servers' slots and keep all of their own.
pub fn slots_with_failover(usual: &[(String, u16)], now: &[(String, u16)], slots: u32) -> Vec<u16> {
    let fallback = self::slots(now, slots);
    if fallback.is_empty() || usual == now {
        return fallback;
    }

    let mut assignment = self::slots(usual, slots);
    for (server, substitute) in assignment.iter_mut().zip(fallback) {
        let is_available = now
            .get(usize::from(*server))
            .is_some_and(|(_, weight)| *weight > 0);
        if !is_available {
            *server = substitute;
        }
    }
    assignment
}

/// The order in which one server visits the slots.
struct Permutation {
    index: u16,
    weight: u32,
    credit: u32,
    next: u32,
    skip: u32,
    digest: [u8; 32],
}

impl Permutation {
    fn new(index: u16, name: &str, weight: u32, slots: u32) -> Self {
        let digest = *blake3::hash(name.as_bytes()).as_bytes();
        let offset = u32::from_le_bytes([digest[0], digest[1], digest[2], digest[3]]);
        let skip = u32::from_le_bytes([digest[4], digest[5], digest[6], digest[7]]);

        Permutation {
            index,
            weight,
            credit: 0,
            next: offset % slots,
            skip: skip % (slots - 1) + 1,
            digest,
        }
    }

    /// Advances to this server's next slot that is not taken. There must be one.
    fn next_free_slot(&mut self, taken: &[Option<u16>], slots: u32) -> usize {
        loop {
            let slot = self.next as usize;
            self.next = (self.next + self.skip) % slots;
            if taken[slot].is_none() {
                return slot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::SLOTS;

    fn servers(weights: &[u16]) -> Vec<(String, u16)> {
        weights
            .iter()
            .enumerate()
            .map(|(n, weight)| (format!("10.0.0.{n}"), *weight))
            .collect()
    }

    fn shares(slots: &[u16], servers: usize) -> Vec<usize> {
        (0..servers)
            .map(|n| slots.iter().filter(|s| usize::from(**s) == n).count())
            .collect()
    }

    #[test]
    fn shares_are_proportional_to_weights() {
        let equal = shares(&slots(&servers(&[1; 7]), SLOTS), 7);
        assert!(equal.iter().all(|n| (144..=147).contains(n)), "{equal:?}");
        let weighted = shares(&slots(&servers(&[1, 2, 0, 4]), SLOTS), 4);
        let wanted = [146, 292, 0, 583];
        assert!(
            weighted
                .iter()
                .zip(wanted)
                .all(|(n, wanted)| n.abs_diff(wanted) <= 2),
            "{weighted:?}"
        );
        let heavy = shares(&slots(&servers(&[65_535, 65_534]), SLOTS), 2);
        assert!(heavy[0].abs_diff(heavy[1]) <= 2, "{heavy:?}");
        assert!(slots(&servers(&[0, 0]), SLOTS).is_empty() && slots(&[], SLOTS).is_empty());
    }

    #[test]
    fn removing_a_server_remaps_few_other_slots() {
        let before = slots(&servers(&[1; 10]), SLOTS);
        let mut without = servers(&[1; 10]);
        without[3].1 = 0;
        let after = slots(&without, SLOTS);
        let moved = before
            .iter()
            .zip(&after)
            .filter(|(before, after)| **before != 3 && before != after)
            .count();
        assert!(moved < SLOTS as usize / 10, "{moved}");
    }

    #[test]
    fn slots_are_independent_of_server_order() {
        let names = |servers: &[(String, u16)]| -> Vec<String> {
            slots(servers, SLOTS)
                .iter()
                .map(|n| servers[usize::from(*n)].0.clone())
                .collect()
        };
        let one = servers(&[1, 2, 3, 4]);
        let mut other = one.clone();
        other.reverse();
        assert_eq!(names(&one), names(&other));
    }
}
