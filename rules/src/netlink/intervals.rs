//! The elements of interval sets. The kernel stores a range as two elements: its first key, and the
//! key after its last. A range that reaches the highest key has only the first.
//!
//! The rest of this module treats a range as one element, whose key is both of these joined.

use std::collections::BTreeMap;

use nftnl::nftnl_sys::{self as sys, libc};

use super::{
    Error,
    object::{RawElement, TableId},
    read::{self, FoundElement},
    socket::Socket,
};
use crate::model::PortRange;

const PORT_BYTES: usize = size_of::<u16>();

pub(super) fn key(ports: PortRange) -> Vec<u8> {
    let boundaries = [Some(ports.first), ports.last.checked_add(1)];
    boundaries
        .into_iter()
        .flatten()
        .flat_map(u16::to_be_bytes)
        .collect()
}

/// Decodes a [`key`].
pub(super) fn ports(key: &[u8]) -> Option<PortRange> {
    let (first, end) = key.split_first_chunk()?;
    let last = match end.first_chunk() {
        Some(end) => u16::from_be_bytes(*end).checked_sub(1)?,
        None => u16::MAX,
    };
    Some(PortRange {
        first: u16::from_be_bytes(*first),
        last,
    })
}

/// Returns the elements that the kernel stores for these ranges.
pub(super) fn boundaries(ranges: Vec<RawElement>) -> Vec<RawElement> {
    let mut elements = Vec::new();
    for mut start in ranges {
        let end = start.key.split_off(PORT_BYTES);
        elements.push(start);
        if !end.is_empty() {
            elements.push(RawElement {
                key: end,
                timeout_ms: None,
                left_ms: None,
                data: None,
                ends_interval: true,
            });
        }
    }
    elements
}

/// Returns the ranges of an interval set, indexed by [`key`].
pub(super) fn read(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
) -> Result<BTreeMap<Vec<u8>, FoundElement>, Error> {
    let mut starts = Vec::new();
    let mut ends = Vec::new();
    read::each_element(socket, table_id, set, &mut |element| {
        // SAFETY: the element is valid until this returns; strings and data are copied.
        let ((key, value), is_end) = unsafe { (read::copy_element(element), is_end(element)) };
        if is_end {
            ends.push(key);
        } else {
            starts.push((key, value));
        }
    })?;
    ends.sort();

    let mut ranges = BTreeMap::new();
    for (mut key, value) in starts {
        let next_end = ends.partition_point(|end| *end <= key);
        key.extend(ends.get(next_end).into_iter().flatten());
        ranges.insert(key, value);
    }
    Ok(ranges)
}

/// Whether an element is the key after a range.
///
/// # Safety
/// `element` must be valid.
pub(crate) unsafe fn is_end(element: *mut sys::nftnl_set_elem) -> bool {
    const FLAGS: u16 = sys::NFTNL_SET_ELEM_FLAGS as u16;
    const END: u32 = libc::NFT_SET_ELEM_INTERVAL_END as u32;

    // SAFETY: guaranteed by the caller.
    unsafe {
        sys::nftnl_set_elem_is_set(element, FLAGS)
            && sys::nftnl_set_elem_get_u32(element, FLAGS) & END != 0
    }
}
