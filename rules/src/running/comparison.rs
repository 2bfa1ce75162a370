//! Reads the sets for the comparison of hosts, and changes the watched ports.

use std::time::Duration;

use crate::{
    desired::{
        self, DesiredState, SERVED, SIGHTING_CAPACITY, SIGHTING_RETENTION, TRIED, port_and_slice,
    },
    model::Family,
    netlink::{Error, Netfilter, read},
};

/// A slice in which the rules have recently seen a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sighting {
    /// The index in [`DesiredState::compared`].
    pub port: usize,
    /// The client's slice.
    pub slice: u32,
    /// The time since it was recorded.
    pub age: Duration,
}

impl Netfilter {
    /// Reads the slices in which a client was served. Returns `None` if the set is so full that it
    /// may have missed some.
    pub fn served_slices(&mut self) -> Result<Option<Vec<Sighting>>, Error> {
        let served = self.sightings(Family::Inet, SERVED)?;

        // Expired elements are not listed, but take up room until the kernel collects them.
        let has_room = served.len() <= SIGHTING_CAPACITY as usize / 2;
        Ok(has_room.then_some(served))
    }

    /// Reads the slices in which a client has tried a watched port. If the set is full, the missing
    /// attempts are spread over all hosts' slices.
    pub fn tried_slices(&mut self) -> Result<Vec<Sighting>, Error> {
        self.sightings(Family::Netdev, TRIED)
    }

    /// Applies a change of [`DesiredState::watched`], in one transaction.
    pub fn change_watched_ports(
        &mut self,
        from: &DesiredState,
        to: &DesiredState,
    ) -> Result<(), Error> {
        let table = self.table_id(Family::Netdev);
        let edits = desired::watch_edits(from, to).into_iter();
        let edits: Vec<_> = edits.map(|edit| (table, edit)).collect();
        self.edit("change the watched ports", &[], &edits)
    }

    fn sightings(&mut self, family: Family, set: &str) -> Result<Vec<Sighting>, Error> {
        let table = self.table_id(family);
        let elements = read::changing_elements(&mut self.socket, table, set)?;

        let sightings = elements.iter().filter_map(|(key, element)| {
            let (port, slice) = port_and_slice(u32::from_ne_bytes(*key.first_chunk()?));
            let left = Duration::from_millis(element.left_ms?);
            let age = SIGHTING_RETENTION.saturating_sub(left);
            Some(Sighting { port, slice, age })
        });
        Ok(sightings.collect())
    }
}
