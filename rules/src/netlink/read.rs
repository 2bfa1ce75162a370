//! Reads our tables back from the kernel into plain data.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char},
    ptr::NonNull,
    slice,
    time::{Duration, Instant},
};

use nftnl::nftnl_sys::{self as sys, libc};

use super::{
    Error, intervals,
    object::{self, TableId},
    socket::Socket,
};
use crate::model::{Counter, Counters, Family};

/// A table as read from the kernel. Handles and counter values are omitted because rulesets never
/// set them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FoundTable {
    pub userdata: Vec<u8>,
    pub sets: Vec<FoundSet>,
    /// Chains in the kernel's order, which is the order of creation.
    pub chains: Vec<FoundChain>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FoundSet {
    pub name: String,
    pub flags: u32,
    pub key_type: u32,
    pub key_len: u32,
    /// Numeric ID of the data type, if the set is a map.
    pub data_type: Option<u32>,
    /// Default timeout of its elements, in milliseconds.
    pub timeout: Option<u64>,
    pub size: Option<u32>,
    pub userdata: Vec<u8>,
    pub elements: BTreeMap<Vec<u8>, FoundElement>,
}

/// Remaining time and data of an element.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FoundElement {
    /// Time until the element expires in milliseconds, or `None` if it never expires.
    pub left_ms: Option<u64>,
    /// Verdict code and target chain, if the element is in a verdict map.
    pub verdict: Option<(u32, String)>,
    /// Raw data, if the element is in any other kind of map.
    pub data: Option<Vec<u8>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FoundChain {
    pub name: String,
    pub hook: Option<FoundHook>,
    pub rules: Vec<FoundRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FoundHook {
    pub kind: String,
    pub number: u32,
    pub device: String,
    pub priority: i32,
    pub policy: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FoundRule {
    /// The rule's expressions, as formatted by libnftnl.
    pub code: Vec<String>,
    pub userdata: Vec<u8>,
}

const DUMP: i32 = libc::NLM_F_DUMP;

/// Reads a table and its contents. Returns `None` if it does not exist.
pub(crate) fn table(
    socket: &mut Socket,
    table_id: TableId<'_>,
    unread_sets: &[&str],
) -> Result<Option<FoundTable>, Error> {
    let Some(userdata) = table_userdata(socket, table_id)? else {
        return Ok(None);
    };
    let mut found = FoundTable {
        userdata,
        sets: sets(socket, table_id)?,
        chains: chains(socket, table_id)?,
    };

    for set in &mut found.sets {
        // Skip sets that packets fill. Their elements are not compared and may be numerous.
        let is_dynamic = set.flags & libc::NFT_SET_EVAL as u32 != 0;
        if set.flags & libc::NFT_SET_INTERVAL as u32 != 0 {
            set.elements = intervals::read(socket, table_id, &set.name)?;
        } else if !is_dynamic && !unread_sets.contains(&set.name.as_str()) {
            set.elements = elements(socket, table_id, &set.name)?;
        }
    }

    let mut rules = rules(socket, table_id)?;
    for chain in &mut found.chains {
        chain.rules = rules.remove(&chain.name).unwrap_or_default();
    }
    Ok(Some(found))
}

/// Returns the names of all tables in a family.
pub(crate) fn tables(socket: &mut Socket, family: Family) -> Result<Vec<String>, Error> {
    let what = format!("list the tables of the family {}", family.name());
    let table_id = TableId { family, table: "" };

    let mut names = Vec::new();
    socket.query(
        &what,
        libc::NFT_MSG_GETTABLE,
        table_id,
        DUMP,
        |_| {},
        &mut |message| {
            let object = object::empty_table();
            // SAFETY: the message is complete and the object is valid. The name is copied.
            unsafe {
                if sys::nftnl_table_nlmsg_parse(message, object.as_ptr()) < 0 {
                    return false;
                }
                names.push(text(sys::nftnl_table_get_str(
                    object.as_ptr(),
                    sys::NFTNL_TABLE_NAME as u16,
                )));
            }
            true
        },
    )?;
    Ok(names)
}

/// Returns the table's user data (its comment), or `None` if the table does not exist.
pub(crate) fn table_userdata(
    socket: &mut Socket,
    table_id: TableId<'_>,
) -> Result<Option<Vec<u8>>, Error> {
    let what = format!("read table {table_id}");
    let selector = object::table(table_id, &[])?;

    let mut userdata = Vec::new();
    let exists = socket.query(
        &what,
        libc::NFT_MSG_GETTABLE,
        table_id,
        0,
        |request| selector.write(request),
        &mut |message| {
            let object = object::empty_table();
            // SAFETY: the message is complete and the object is valid. The data is copied before
            // either is freed.
            unsafe {
                if sys::nftnl_table_nlmsg_parse(message, object.as_ptr()) < 0 {
                    return false;
                }

                let mut len = 0;
                let data = sys::nftnl_table_get_data(
                    object.as_ptr(),
                    sys::NFTNL_TABLE_USERDATA as u16,
                    &mut len,
                );
                userdata = bytes(data.cast(), len);
            }
            true
        },
    )?;
    Ok(exists.then_some(userdata))
}

/// Returns the sets of a table, without their elements.
pub(crate) fn sets(socket: &mut Socket, table_id: TableId<'_>) -> Result<Vec<FoundSet>, Error> {
    let what = format!("list the sets of table {table_id}");
    let selector = object::set_selector(table_id)?;

    let mut found = Vec::new();
    socket.query(
        &what,
        libc::NFT_MSG_GETSET,
        table_id,
        DUMP,
        |request| selector.write(request),
        &mut |message| {
            let object = object::empty_set();
            let set = object.as_ptr();
            // SAFETY: the message is complete and the object is valid. The data is copied before
            // either is freed.
            unsafe {
                if sys::nftnl_set_nlmsg_parse(message, set) < 0 {
                    return false;
                }
                found.push(copy_set(set));
            }
            true
        },
    )?;
    Ok(found)
}

/// Copies the declaration of a set.
///
/// # Safety
/// `set` must be valid.
unsafe fn copy_set(set: *mut sys::nftnl_set) -> FoundSet {
    // SAFETY: the set is valid; strings and data are copied.
    unsafe {
        let mut len = 0;
        let data = sys::nftnl_set_get_data(set, sys::NFTNL_SET_USERDATA as u16, &mut len);

        FoundSet {
            name: text(sys::nftnl_set_get_str(set, sys::NFTNL_SET_NAME as u16)),
            flags: sys::nftnl_set_get_u32(set, sys::NFTNL_SET_FLAGS as u16),
            key_type: sys::nftnl_set_get_u32(set, sys::NFTNL_SET_KEY_TYPE as u16),
            key_len: sys::nftnl_set_get_u32(set, sys::NFTNL_SET_KEY_LEN as u16),
            data_type: sys::nftnl_set_is_set(set, sys::NFTNL_SET_DATA_TYPE as u16)
                .then(|| sys::nftnl_set_get_u32(set, sys::NFTNL_SET_DATA_TYPE as u16)),
            timeout: sys::nftnl_set_is_set(set, sys::NFTNL_SET_TIMEOUT as u16)
                .then(|| sys::nftnl_set_get_u64(set, sys::NFTNL_SET_TIMEOUT as u16)),
            size: sys::nftnl_set_is_set(set, sys::NFTNL_SET_DESC_SIZE as u16)
                .then(|| sys::nftnl_set_get_u32(set, sys::NFTNL_SET_DESC_SIZE as u16)),
            userdata: bytes(data.cast(), len),
            elements: BTreeMap::new(),
        }
    }
}

/// Returns the elements of a set, indexed by key.
pub(crate) fn elements(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
) -> Result<BTreeMap<Vec<u8>, FoundElement>, Error> {
    let mut found = BTreeMap::new();
    each_element(socket, table_id, set, &mut |element| {
        // SAFETY: the element is valid until this returns; strings and data are copied.
        let (key, value) = unsafe { copy_element(element) };
        found.insert(key, value);
    })?;
    Ok(found)
}

/// Like [`elements`], for a set that packets fill. They change it during the listing in any case, so
/// a concurrent transaction is no reason to fail. A missing set is.
pub(crate) fn changing_elements(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
) -> Result<Vec<(Vec<u8>, FoundElement)>, Error> {
    let mut found = Vec::new();
    let listing = each_element(socket, table_id, set, &mut |element| {
        // SAFETY: the element is valid until this returns; strings and data are copied.
        found.push(unsafe { copy_element(element) });
    });

    match super::none_if_interrupted(listing)? {
        Some(false) => Err(Error::SetNotInstalled { name: set.into() }),
        Some(true) | None => Ok(found),
    }
}

/// Calls `each` for every key of a set, if that exists. A long listing would rarely succeed if any
/// concurrent transaction failed it, so the caller must check for those that concern this set.
pub(crate) fn each_key(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
    each: &mut dyn FnMut(&[u8]),
) -> Result<(), Error> {
    let listing = each_element(socket, table_id, set, &mut |element| {
        // SAFETY: the element is valid until this returns; strings and data are copied.
        let (key, _) = unsafe { copy_element(element) };
        each(&key);
    });
    super::none_if_interrupted(listing).map(drop)
}

/// An element of a map that packets fill with marks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiringMark {
    pub value: u32,
    /// The remaining lifetime at `read_at`.
    pub left: Duration,
    read_at: Instant,
}

impl ExpiringMark {
    /// Returns the time from `earlier` until the element expires.
    pub(crate) fn left_at(&self, earlier: Instant) -> Duration {
        self.left + self.read_at.duration_since(earlier)
    }
}

/// Reads a map that packets fill with marks. They change it during the listing in any case, so a
/// concurrent transaction is no reason to fail.
pub(crate) fn expiring_marks(
    socket: &mut Socket,
    table_id: TableId<'_>,
    map: &str,
) -> Result<BTreeMap<Vec<u8>, ExpiringMark>, Error> {
    let mut found = BTreeMap::new();
    let listing = each_element(socket, table_id, map, &mut |element| {
        // SAFETY: the element is valid until this returns; strings and data are copied.
        let (key, element) = unsafe { copy_element(element) };
        if let Some(bytes) = element.data.as_deref().and_then(|data| data.first_chunk()) {
            let mark = ExpiringMark {
                value: u32::from_ne_bytes(*bytes),
                left: Duration::from_millis(element.left_ms.unwrap_or(0)),
                read_at: Instant::now(),
            };
            found.insert(key, mark);
        }
    });

    super::none_if_interrupted(listing)?;
    Ok(found)
}

/// Copies the key and the value of an element.
///
/// # Safety
/// `element` must be valid.
pub(super) unsafe fn copy_element(element: *mut sys::nftnl_set_elem) -> (Vec<u8>, FoundElement) {
    const EXPIRATION: u16 = sys::NFTNL_SET_ELEM_EXPIRATION as u16;
    const VERDICT: u16 = sys::NFTNL_SET_ELEM_VERDICT as u16;
    const CHAIN: u16 = sys::NFTNL_SET_ELEM_CHAIN as u16;
    const DATA: u16 = sys::NFTNL_SET_ELEM_DATA as u16;

    // SAFETY: the element is valid; strings and data are copied.
    unsafe {
        let mut len = 0;
        let key = sys::nftnl_set_elem_get(element, sys::NFTNL_SET_ELEM_KEY as u16, &mut len);
        let key = bytes(key.cast(), len);

        let mut found = FoundElement::default();
        if sys::nftnl_set_elem_is_set(element, EXPIRATION) {
            found.left_ms = Some(sys::nftnl_set_elem_get_u64(element, EXPIRATION));
        }

        if sys::nftnl_set_elem_is_set(element, VERDICT) {
            let number = sys::nftnl_set_elem_get_u32(element, VERDICT);
            let chain = if sys::nftnl_set_elem_is_set(element, CHAIN) {
                text(sys::nftnl_set_elem_get_str(element, CHAIN))
            } else {
                String::new()
            };
            found.verdict = Some((number, chain));
        }

        if sys::nftnl_set_elem_is_set(element, DATA) {
            let data = sys::nftnl_set_elem_get(element, DATA, &mut len);
            found.data = Some(bytes(data.cast(), len));
        }
        (key, found)
    }
}

/// Returns the remaining time in milliseconds of each element that has a timeout, indexed by its
/// 8-byte integer key.
pub(crate) fn remaining_timeouts(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
) -> Result<BTreeMap<u64, u64>, Error> {
    let mut found = BTreeMap::new();
    each_element(socket, table_id, set, &mut |element| {
        // SAFETY: the element is valid until this closure returns. The key is read only if it is
        // eight bytes long.
        unsafe {
            let mut len = 0;
            let key = sys::nftnl_set_elem_get(element, sys::NFTNL_SET_ELEM_KEY as u16, &mut len);
            let expires = sys::NFTNL_SET_ELEM_EXPIRATION as u16;
            if !key.is_null() && len == 8 && sys::nftnl_set_elem_is_set(element, expires) {
                let key = key.cast::<u64>().read_unaligned();
                found.insert(key, sys::nftnl_set_elem_get_u64(element, expires));
            }
        }
    })?;
    Ok(found)
}

/// Calls `each` for every element of a set, and returns whether the set exists. The element is
/// valid until `each` returns.
pub(crate) fn each_element(
    socket: &mut Socket,
    table_id: TableId<'_>,
    set: &str,
    each: &mut dyn FnMut(*mut sys::nftnl_set_elem),
) -> Result<bool, Error> {
    let what = format!("list the elements of set {table_id} {set}");
    let selector = object::elements(table_id, set, &[])?;

    socket.query(
        &what,
        libc::NFT_MSG_GETSETELEM,
        table_id,
        DUMP,
        |request| selector.write(request),
        &mut |message| {
            let object = object::empty_set();
            // SAFETY: the message is complete and the object is valid. The iterator is freed in
            // this block.
            unsafe {
                if sys::nftnl_set_elems_nlmsg_parse(message, object.as_ptr()) < 0 {
                    return false;
                }

                let iterator = sys::nftnl_set_elems_iter_create(object.as_ptr());
                if iterator.is_null() {
                    return false;
                }
                while let Some(element) = NonNull::new(sys::nftnl_set_elems_iter_next(iterator)) {
                    each(element.as_ptr());
                }
                sys::nftnl_set_elems_iter_destroy(iterator);
            }
            true
        },
    )
}

pub(crate) fn chains(socket: &mut Socket, table_id: TableId<'_>) -> Result<Vec<FoundChain>, Error> {
    let mut found = Vec::new();
    each_chain(socket, table_id, &mut |chain| found.push(chain))?;
    Ok(found)
}

/// Calls `each` for every chain of a table, without its rules.
pub(crate) fn each_chain(
    socket: &mut Socket,
    table_id: TableId<'_>,
    each: &mut dyn FnMut(FoundChain),
) -> Result<(), Error> {
    let what = format!("list the chains of table {table_id}");

    socket.query(
        &what,
        libc::NFT_MSG_GETCHAIN,
        table_id,
        DUMP,
        |_| {},
        &mut |message| {
            let object = object::empty_chain();
            let chain = object.as_ptr();
            // SAFETY: the message is complete and the object is valid. Strings and data are
            // copied before either is freed.
            unsafe {
                if sys::nftnl_chain_nlmsg_parse(message, chain) < 0 {
                    return false;
                }

                // The kernel lists the chains of all tables in the family.
                let table = text(sys::nftnl_chain_get_str(
                    chain,
                    sys::NFTNL_CHAIN_TABLE as u16,
                ));
                if table == table_id.table {
                    each(copy_chain(chain));
                }
            }
            true
        },
    )?;
    Ok(())
}

/// Copies the name and the hook of a chain.
///
/// # Safety
/// The chain must be valid.
unsafe fn copy_chain(chain: *mut sys::nftnl_chain) -> FoundChain {
    // SAFETY: the chain is valid; strings are copied.
    unsafe {
        let is_base_chain = sys::nftnl_chain_is_set(chain, sys::NFTNL_CHAIN_HOOKNUM as u16);
        let hook = is_base_chain.then(|| FoundHook {
            kind: text(sys::nftnl_chain_get_str(
                chain,
                sys::NFTNL_CHAIN_TYPE as u16,
            )),
            number: sys::nftnl_chain_get_u32(chain, sys::NFTNL_CHAIN_HOOKNUM as u16),
            device: interfaces(chain),
            priority: sys::nftnl_chain_get_s32(chain, sys::NFTNL_CHAIN_PRIO as u16),
            policy: sys::nftnl_chain_get_u32(chain, sys::NFTNL_CHAIN_POLICY as u16),
        });

        FoundChain {
            name: text(sys::nftnl_chain_get_str(
                chain,
                sys::NFTNL_CHAIN_NAME as u16,
            )),
            hook,
            rules: Vec::new(),
        }
    }
}

/// Returns the interface of a base chain, or a comma-separated list if it has several.
///
/// # Safety
/// `chain` must be valid.
unsafe fn interfaces(chain: *const sys::nftnl_chain) -> String {
    // SAFETY: the chain is valid, and the interface list is null-terminated.
    unsafe {
        if sys::nftnl_chain_is_set(chain, sys::NFTNL_CHAIN_DEV as u16) {
            return text(sys::nftnl_chain_get_str(chain, sys::NFTNL_CHAIN_DEV as u16));
        }
        if !sys::nftnl_chain_is_set(chain, sys::NFTNL_CHAIN_DEVICES as u16) {
            return String::new();
        }

        let mut names = Vec::new();
        let mut next = sys::nftnl_chain_get_array(chain, sys::NFTNL_CHAIN_DEVICES as u16);
        while !next.is_null() && !(*next).is_null() {
            names.push(text(*next));
            next = next.add(1);
        }
        names.join(", ")
    }
}

/// Returns the rules of a table in order, grouped by chain.
fn rules(
    socket: &mut Socket,
    table_id: TableId<'_>,
) -> Result<BTreeMap<String, Vec<FoundRule>>, Error> {
    let mut found: BTreeMap<String, Vec<FoundRule>> = BTreeMap::new();
    each_rule(socket, table_id, None, &mut |rule, expressions| {
        let mut len = 0;
        // SAFETY: rule and expressions are valid until this returns; strings and data are copied.
        unsafe {
            let data = sys::nftnl_rule_get_data(rule, sys::NFTNL_RULE_USERDATA as u16, &mut len);
            let userdata = bytes(data.cast(), len);
            let code = expressions
                .iter()
                .map(|expression| object::print(*expression))
                .collect();

            let chain = text(sys::nftnl_rule_get_str(rule, sys::NFTNL_RULE_CHAIN as u16));
            found
                .entry(chain)
                .or_default()
                .push(FoundRule { code, userdata });
        }
    })?;
    Ok(found)
}

/// Returns the first 8-byte constant that a rule in the chain compares against.
pub(crate) fn first_cmp_constant(
    socket: &mut Socket,
    table_id: TableId<'_>,
    chain: &str,
) -> Result<Option<[u8; 8]>, Error> {
    let mut found = None;
    each_rule(socket, table_id, Some(chain), &mut |_, expressions| {
        for expression in expressions {
            let mut len = 0;
            // SAFETY: the expression is valid until this returns; the data is copied.
            unsafe {
                if expression_text(*expression, sys::NFTNL_EXPR_NAME) == "cmp" {
                    let data =
                        sys::nftnl_expr_get(*expression, sys::NFTNL_EXPR_CMP_DATA as u16, &mut len);
                    found = found.or(bytes(data.cast(), len).try_into().ok());
                }
            }
        }
    })?;
    Ok(found)
}

/// Calls `each` for every rule that has a counter, passing its chain, the sets and chains it
/// references, and the counter.
pub(crate) fn each_counter(
    socket: &mut Socket,
    table_id: TableId<'_>,
    only_chain: Option<&str>,
    each: &mut dyn FnMut(&str, &[String], Counter),
) -> Result<(), Error> {
    each_rule(socket, table_id, only_chain, &mut |rule, expressions| {
        let mut names = Vec::new();
        let mut counter = None;

        // SAFETY: the rule and its expressions are valid until this closure returns. A missing
        // attribute is returned as null.
        let chain = unsafe {
            for &expression in expressions {
                match expression_text(expression, sys::NFTNL_EXPR_NAME).as_str() {
                    "lookup" => names.push(expression_text(expression, sys::NFTNL_EXPR_LOOKUP_SET)),
                    "immediate" => {
                        names.push(expression_text(expression, sys::NFTNL_EXPR_IMM_CHAIN));
                    }
                    "counter" => counter = Some(copy_counter(expression)),
                    _ => {}
                }
            }
            text(sys::nftnl_rule_get_str(rule, sys::NFTNL_RULE_CHAIN as u16))
        };

        if let Some(counter) = counter {
            each(&chain, &names, counter);
        }
    })
}

/// Returns a string attribute of an expression, which is empty if it is not set.
///
/// # Safety
/// `expression` must be valid, and `attribute` must be a string in its kind of expression.
unsafe fn expression_text(expression: *const sys::nftnl_expr, attribute: u32) -> String {
    // SAFETY: guaranteed by the caller.
    unsafe { text(sys::nftnl_expr_get_str(expression, attribute as u16)) }
}

/// # Safety
/// `expression` must be a valid counter.
unsafe fn copy_counter(expression: *const sys::nftnl_expr) -> Counter {
    // SAFETY: guaranteed by the caller.
    unsafe {
        Counter {
            packets: sys::nftnl_expr_get_u64(expression, sys::NFTNL_EXPR_CTR_PACKETS as u16),
            bytes: sys::nftnl_expr_get_u64(expression, sys::NFTNL_EXPR_CTR_BYTES as u16),
        }
    }
}

/// Returns the rule counters of a table, grouped by chain.
pub(crate) fn counters(socket: &mut Socket, table_id: TableId<'_>) -> Result<Counters, Error> {
    let mut found = Counters::new();
    each_counter(socket, table_id, None, &mut |chain, _, counter| {
        found.entry(chain.to_owned()).or_default().push(counter);
    })?;
    Ok(found)
}

/// Calls `each` with every rule of a table, or of one of its chains, and the rule's expressions.
/// The pointers are valid until `each` returns.
pub(crate) fn each_rule(
    socket: &mut Socket,
    table_id: TableId<'_>,
    chain: Option<&str>,
    each: &mut dyn FnMut(*const sys::nftnl_rule, &[*const sys::nftnl_expr]),
) -> Result<(), Error> {
    let what = match chain {
        None => format!("list the rules of table {table_id}"),
        Some(chain) => format!("list the rules of chain {table_id} {chain}"),
    };
    let selector = object::rule_selector(table_id, chain)?;

    socket.query(
        &what,
        libc::NFT_MSG_GETRULE,
        table_id,
        DUMP,
        |request| selector.write(request),
        &mut |message| {
            let object = object::empty_rule();
            let mut expressions = Vec::new();
            // SAFETY: the message is complete and the object is valid. The iterator is freed in
            // this block.
            unsafe {
                // `false` tells `query` that the reply could not be parsed.
                if sys::nftnl_rule_nlmsg_parse(message, object.as_ptr()) < 0 {
                    return false;
                }

                let iterator = sys::nftnl_expr_iter_create(object.as_ptr());
                if iterator.is_null() {
                    return false;
                }
                while let Some(expression) = NonNull::new(sys::nftnl_expr_iter_next(iterator)) {
                    expressions.push(expression.as_ptr().cast_const());
                }
                sys::nftnl_expr_iter_destroy(iterator);
            }

            each(object.as_ptr(), &expressions);
            true
        },
    )?;
    Ok(())
}

/// Returns the number of transactions that have changed the ruleset of the network namespace.
pub(crate) fn generation(socket: &mut Socket) -> Result<u32, Error> {
    let mut generation = None;
    let table_id = TableId {
        family: Family::Netdev,
        table: "",
    };

    socket.query(
        "read the generation of the ruleset",
        libc::NFT_MSG_GETGEN,
        table_id,
        0,
        |_| {},
        &mut |message| {
            // SAFETY: the message is complete. The object is freed in this block.
            unsafe {
                let object = sys::nftnl_gen_alloc();
                if object.is_null() {
                    return false;
                }

                let parsed = sys::nftnl_gen_nlmsg_parse(message, object) >= 0;
                if parsed {
                    generation = Some(sys::nftnl_gen_get_u32(object, sys::NFTNL_GEN_ID as u16));
                }
                sys::nftnl_gen_free(object);
                parsed
            }
        },
    )?;

    generation.ok_or_else(|| Error::MalformedReply {
        what: "read the generation of the ruleset".into(),
    })
}

/// # Safety
/// `pointer` must be null or point to a NUL-terminated string.
pub(crate) unsafe fn text(pointer: *const c_char) -> String {
    if pointer.is_null() {
        return String::new();
    }
    // SAFETY: guaranteed by the caller.
    unsafe { CStr::from_ptr(pointer) }
        .to_string_lossy()
        .into_owned()
}

/// # Safety
/// `pointer` must be null or point to `len` bytes.
pub(crate) unsafe fn bytes(pointer: *const u8, len: u32) -> Vec<u8> {
    if pointer.is_null() {
        return Vec::new();
    }
    // SAFETY: guaranteed by the caller.
    unsafe { slice::from_raw_parts(pointer, len as usize) }.to_vec()
}
