//! Builds libnftnl objects from our data model. All libnftnl calls that construct objects are in
//! this module.

use std::{
    ffi::{CStr, CString, c_char, c_void},
    fmt,
    ptr::NonNull,
};

use nftnl::nftnl_sys::{self as sys, libc};

use super::{Error, transaction::Scratch};
use crate::{
    bytecode::{Attribute, Bytecode},
    model::*,
};

/// Upper bound on the bytes that the fixed-size attributes of one object occupy in a message.
const FIXED_ATTRIBUTES_BYTES: usize = 256;
/// Upper bound on the headers, terminator and padding around one value, even a nested one.
const ATTRIBUTE_OVERHEAD_BYTES: usize = 32;
/// From linux/netfilter/nf_tables.h.
const NFT_TABLE_F_OWNER: u32 = 2;

/// A libnftnl object, freed on drop.
pub(crate) struct Owned<T> {
    pointer: NonNull<T>,
    free: unsafe extern "C" fn(*const T),
    /// Function that serialises the object into a message. `None` for expressions, which are
    /// serialised with their rule.
    build: Option<Build<T>>,
    /// Upper bound on the bytes that `build` writes. libnftnl does not check for room itself.
    max_bytes: usize,
}

type Build<T> = unsafe fn(*mut libc::nlmsghdr, *mut T);

impl<T> Owned<T> {
    /// Takes ownership of an object allocated by libnftnl.
    fn new(pointer: *mut T, free: unsafe extern "C" fn(*const T), build: Option<Build<T>>) -> Self {
        // Like std, abort if an allocation of a few hundred bytes fails.
        let Some(pointer) = NonNull::new(pointer) else {
            std::process::abort()
        };
        Self {
            pointer,
            free,
            build,
            max_bytes: FIXED_ATTRIBUTES_BYTES,
        }
    }

    /// Adds room for a value of `len` bytes to `max_bytes`. Call this for every name, key and other
    /// value of variable length when it is set.
    fn add_to_max_bytes(&mut self, len: usize) {
        self.max_bytes += len + ATTRIBUTE_OVERHEAD_BYTES;
    }

    /// Appends the object to the message that has been started in `scratch`.
    pub(super) fn write(&self, scratch: &mut Scratch) {
        if let Some(build) = self.build {
            let header = scratch.reserve(self.max_bytes);
            // SAFETY: the object is valid, and `max_bytes` are free after the message.
            unsafe { build(header, self.pointer.as_ptr()) }
        }
    }

    pub(crate) fn as_ptr(&self) -> *mut T {
        self.pointer.as_ptr()
    }

    /// Releases ownership of the object. The caller becomes responsible for freeing it.
    fn release(self) -> *mut T {
        let pointer = self.pointer.as_ptr();
        std::mem::forget(self);
        pointer
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: the pointer came from the matching allocator, and we still own it.
        unsafe { (self.free)(self.pointer.as_ptr()) }
    }
}

macro_rules! empty {
    ($name:ident, $kind:ident, $alloc:ident, $free:ident, $build:ident) => {
        pub(crate) fn $name() -> Owned<sys::$kind> {
            // SAFETY: the allocator takes no arguments, and the build function is called with two
            // valid pointers.
            unsafe {
                Owned::new(
                    sys::$alloc(),
                    sys::$free,
                    Some(|header, object| sys::$build(header, object)),
                )
            }
        }
    };
}

empty!(
    empty_table,
    nftnl_table,
    nftnl_table_alloc,
    nftnl_table_free,
    nftnl_table_nlmsg_build_payload
);
empty!(
    empty_chain,
    nftnl_chain,
    nftnl_chain_alloc,
    nftnl_chain_free,
    nftnl_chain_nlmsg_build_payload
);
empty!(
    empty_rule,
    nftnl_rule,
    nftnl_rule_alloc,
    nftnl_rule_free,
    nftnl_rule_nlmsg_build_payload
);
empty!(
    empty_set,
    nftnl_set,
    nftnl_set_alloc,
    nftnl_set_free,
    nftnl_set_nlmsg_build_payload
);

/// Converts a string to a C string for the kernel.
pub(crate) fn c_string(text: &str) -> Result<CString, Error> {
    CString::new(text).map_err(|_| Error::BadName { name: text.into() })
}

/// Identifies a table by family and name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableId<'a> {
    pub family: Family,
    pub table: &'a str,
}

impl<'a> From<&'a Table> for TableId<'a> {
    fn from(table: &'a Table) -> Self {
        Self {
            family: table.family,
            table: &table.name,
        }
    }
}

impl fmt::Display for TableId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family.name(), self.table)
    }
}

impl TableId<'_> {
    pub(crate) fn family_number(self) -> u16 {
        match self.family {
            Family::Netdev => nftnl::ProtoFamily::NetDev as u16,
            Family::Inet => nftnl::ProtoFamily::Inet as u16,
            Family::Arp => nftnl::ProtoFamily::Arp as u16,
            Family::Ip => nftnl::ProtoFamily::Ipv4 as u16,
            Family::Ip6 => nftnl::ProtoFamily::Ipv6 as u16,
        }
    }
}

/// Builds a table object. `userdata` holds the comment when the table is being created.
pub(crate) fn table(
    table_id: TableId<'_>,
    userdata: &[u8],
) -> Result<Owned<sys::nftnl_table>, Error> {
    let name = c_string(table_id.table)?;
    let mut object = empty_table();
    object.add_to_max_bytes(name.count_bytes());
    object.add_to_max_bytes(userdata.len());

    // SAFETY: the object is valid; libnftnl copies name and user data.
    unsafe {
        sys::nftnl_table_set_u32(
            object.as_ptr(),
            sys::NFTNL_TABLE_FAMILY as u16,
            table_id.family_number().into(),
        );
        sys::nftnl_table_set_str(object.as_ptr(), sys::NFTNL_TABLE_NAME as u16, name.as_ptr());
        if is_owned_table(table_id.table) {
            let flags = sys::NFTNL_TABLE_FLAGS as u16;
            sys::nftnl_table_set_u32(object.as_ptr(), flags, NFT_TABLE_F_OWNER);
        }
        if !userdata.is_empty() {
            sys::nftnl_table_set_data(
                object.as_ptr(),
                sys::NFTNL_TABLE_USERDATA as u16,
                userdata.as_ptr().cast(),
                userdata.len() as u32,
            );
        }
    }
    Ok(object)
}

/// Builds a chain object that only identifies the chain, for use in a request.
pub(crate) fn chain_named(
    table_id: TableId<'_>,
    name: &str,
) -> Result<Owned<sys::nftnl_chain>, Error> {
    let table = c_string(table_id.table)?;
    let name = c_string(name)?;

    let mut object = empty_chain();
    object.add_to_max_bytes(table.count_bytes());
    object.add_to_max_bytes(name.count_bytes());

    let raw = object.as_ptr();
    // SAFETY: the object is valid; libnftnl copies strings.
    unsafe {
        sys::nftnl_chain_set_u32(
            raw,
            sys::NFTNL_CHAIN_FAMILY as u16,
            table_id.family_number().into(),
        );
        sys::nftnl_chain_set_str(raw, sys::NFTNL_CHAIN_TABLE as u16, table.as_ptr());
        sys::nftnl_chain_set_str(raw, sys::NFTNL_CHAIN_NAME as u16, name.as_ptr());
    }
    Ok(object)
}

/// Builds a chain object with its hook and comment.
pub(crate) fn chain(
    table_id: TableId<'_>,
    chain: &Chain,
) -> Result<Owned<sys::nftnl_chain>, Error> {
    let device = chain
        .hook
        .as_ref()
        .and_then(Hook::interface)
        .map(c_string)
        .transpose()?;
    let userdata = chain.userdata();

    let mut object = chain_named(table_id, &chain.name)?;
    object.add_to_max_bytes(device.as_deref().map_or(0, CStr::count_bytes));
    object.add_to_max_bytes(userdata.len());

    let raw = object.as_ptr();
    // SAFETY: the object is valid; libnftnl copies strings and user data.
    unsafe {
        if let Some(hook) = &chain.hook {
            sys::nftnl_chain_set_str(
                raw,
                sys::NFTNL_CHAIN_TYPE as u16,
                hook.place.kind().as_ptr(),
            );
            sys::nftnl_chain_set_u32(raw, sys::NFTNL_CHAIN_HOOKNUM as u16, hook.number());
            sys::nftnl_chain_set_s32(raw, sys::NFTNL_CHAIN_PRIO as u16, hook.priority);
            sys::nftnl_chain_set_u32(raw, sys::NFTNL_CHAIN_POLICY as u16, POLICY_ACCEPT);
        }
        if let Some(device) = &device {
            sys::nftnl_chain_set_str(raw, sys::NFTNL_CHAIN_DEV as u16, device.as_ptr());
        }

        sys::nftnl_chain_set_data(
            raw,
            sys::NFTNL_CHAIN_USERDATA as u16,
            userdata.as_ptr().cast(),
            userdata.len() as u32,
        );
    }
    Ok(object)
}

/// The policy of all our base chains.
pub(crate) const POLICY_ACCEPT: u32 = libc::NF_ACCEPT as u32;

/// Builds a rule object that only identifies a table and chain, for use in a request.
pub(crate) fn rule_selector(
    table_id: TableId<'_>,
    chain: Option<&str>,
) -> Result<Owned<sys::nftnl_rule>, Error> {
    let table = c_string(table_id.table)?;
    let chain = chain.map(c_string).transpose()?;

    let mut object = empty_rule();
    object.add_to_max_bytes(table.count_bytes());
    object.add_to_max_bytes(chain.as_deref().map_or(0, CStr::count_bytes));

    let raw = object.as_ptr();
    // SAFETY: the object is valid; libnftnl copies strings.
    unsafe {
        sys::nftnl_rule_set_u32(
            raw,
            sys::NFTNL_RULE_FAMILY as u16,
            table_id.family_number().into(),
        );
        sys::nftnl_rule_set_str(raw, sys::NFTNL_RULE_TABLE as u16, table.as_ptr());
        if let Some(chain) = &chain {
            sys::nftnl_rule_set_str(raw, sys::NFTNL_RULE_CHAIN as u16, chain.as_ptr());
        }
    }
    Ok(object)
}

/// Builds a rule object with its expressions and comment.
pub(crate) fn rule(
    table_id: TableId<'_>,
    chain: &str,
    rule: &Rule,
) -> Result<Owned<sys::nftnl_rule>, Error> {
    let mut object = rule_selector(table_id, Some(chain))?;
    for code in rule.bytecode(table_id.family) {
        let expression = expression(&code)?;
        object.add_to_max_bytes(expression.max_bytes);
        // SAFETY: both pointers are valid, and the rule takes ownership of the expression.
        unsafe { sys::nftnl_rule_add_expr(object.as_ptr(), expression.release()) };
    }

    let userdata = rule.userdata();
    object.add_to_max_bytes(userdata.len());
    if !userdata.is_empty() {
        // SAFETY: the object is valid; libnftnl copies the data.
        unsafe {
            sys::nftnl_rule_set_data(
                object.as_ptr(),
                sys::NFTNL_RULE_USERDATA as u16,
                userdata.as_ptr().cast(),
                userdata.len() as u32,
            );
        }
    }
    Ok(object)
}

/// Builds an expression object.
pub(crate) fn expression(code: &Bytecode) -> Result<Owned<sys::nftnl_expr>, Error> {
    // SAFETY: the name is NUL-terminated. libnftnl returns null for an unknown expression.
    let pointer = unsafe { sys::nftnl_expr_alloc(code.name.as_ptr()) };
    let mut object = Owned::new(pointer, sys::nftnl_expr_free, None);

    for (number, value) in &code.attributes {
        object.add_to_max_bytes(match value {
            Attribute::U8(_) | Attribute::U32(_) | Attribute::U64(_) => size_of::<u64>(),
            Attribute::Bytes(bytes) => bytes.len(),
            Attribute::Text(text) => text.len(),
        });

        let number = *number as u16;
        // SAFETY: the expression is valid; libnftnl copies what it is given.
        unsafe {
            match value {
                Attribute::U8(value) => sys::nftnl_expr_set_u8(object.as_ptr(), number, *value),
                Attribute::U32(value) => sys::nftnl_expr_set_u32(object.as_ptr(), number, *value),
                Attribute::U64(value) => sys::nftnl_expr_set_u64(object.as_ptr(), number, *value),
                Attribute::Bytes(bytes) => {
                    sys::nftnl_expr_set(
                        object.as_ptr(),
                        number,
                        bytes.as_ptr().cast::<c_void>(),
                        bytes.len() as u32,
                    );
                }
                Attribute::Text(text) => {
                    sys::nftnl_expr_set_str(object.as_ptr(), number, c_string(text)?.as_ptr());
                }
            }
        }
    }
    Ok(object)
}

/// Formats an expression with libnftnl, as shown by `nft --debug=netlink`. Counter values are
/// omitted because rulesets never set them.
///
/// # Safety
/// `expression` must point to a valid expression.
pub(crate) unsafe fn print(expression: *const sys::nftnl_expr) -> String {
    let mut buffer = [0u8; 1024];
    // SAFETY: the caller guarantees that the expression is valid. The buffer length is passed in,
    // and the text is truncated and NUL-terminated if it does not fit.
    let name = unsafe {
        let name = sys::nftnl_expr_get_str(expression, sys::NFTNL_EXPR_NAME as u16);
        sys::nftnl_expr_snprintf(
            buffer.as_mut_ptr().cast::<c_char>(),
            buffer.len(),
            expression,
            sys::NFTNL_OUTPUT_DEFAULT,
            0,
        );
        CStr::from_ptr(name)
    };
    if name == c"counter" {
        return "counter".into();
    }

    let text = CStr::from_bytes_until_nul(&buffer).unwrap_or_default();
    let mut words = vec![name.to_string_lossy().into_owned()];
    words.extend(text.to_string_lossy().split_whitespace().map(str::to_owned));
    let text = words.join(" ");

    // Some kernels add this where no timeout was set.
    text.strip_suffix(" timeout 0ms")
        .map(str::to_owned)
        .unwrap_or(text)
}

/// Builds a set object that only identifies the set, for use in a request.
pub(crate) fn set_named(table_id: TableId<'_>, name: &str) -> Result<Owned<sys::nftnl_set>, Error> {
    let mut object = set_selector(table_id)?;
    let name = c_string(name)?;
    object.add_to_max_bytes(name.count_bytes());

    // SAFETY: the object is valid; libnftnl copies the string.
    unsafe { sys::nftnl_set_set_str(object.as_ptr(), sys::NFTNL_SET_NAME as u16, name.as_ptr()) };
    Ok(object)
}

/// Builds a set object that selects all sets of a table, for use in a request.
pub(crate) fn set_selector(table_id: TableId<'_>) -> Result<Owned<sys::nftnl_set>, Error> {
    let table = c_string(table_id.table)?;
    let mut object = empty_set();
    object.add_to_max_bytes(table.count_bytes());

    // SAFETY: the object is valid; libnftnl copies the string.
    unsafe {
        sys::nftnl_set_set_u32(
            object.as_ptr(),
            sys::NFTNL_SET_FAMILY as u16,
            table_id.family_number().into(),
        );
        sys::nftnl_set_set_str(object.as_ptr(), sys::NFTNL_SET_TABLE as u16, table.as_ptr());
    }
    Ok(object)
}

/// Builds a set object without its elements. `id` must be unique within the transaction.
pub(crate) fn set(
    table_id: TableId<'_>,
    set: &Set,
    id: u32,
) -> Result<Owned<sys::nftnl_set>, Error> {
    let mut object = set_named(table_id, &set.name)?;
    let userdata = set.userdata();
    object.add_to_max_bytes(userdata.len());

    let raw = object.as_ptr();
    // SAFETY: the object is valid; libnftnl copies the data.
    unsafe {
        sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_ID as u16, id);
        sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_FLAGS as u16, set.flags());
        sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_KEY_TYPE as u16, set.key.number());
        sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_KEY_LEN as u16, set.key.len());

        if let Some(kind) = set.data {
            let (number, len) = kind.number_and_len();
            sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_DATA_TYPE as u16, number);
            sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_DATA_LEN as u16, len);
        }
        if let Timeout::All(after) = set.timeout {
            sys::nftnl_set_set_u64(raw, sys::NFTNL_SET_TIMEOUT as u16, after.as_millis() as u64);
        }
        if let Some(size) = set.size {
            sys::nftnl_set_set_u32(raw, sys::NFTNL_SET_DESC_SIZE as u16, size);
        }

        sys::nftnl_set_set_data(
            raw,
            sys::NFTNL_SET_USERDATA as u16,
            userdata.as_ptr().cast(),
            userdata.len() as u32,
        );
    }
    Ok(object)
}

/// A set element in the kernel's representation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RawElement {
    pub key: Vec<u8>,
    pub timeout_ms: Option<u64>,
    /// Time until it expires, if that is less than its timeout.
    pub left_ms: Option<u64>,
    pub data: Option<Data>,
    /// Whether this is the key after a range, in an interval set.
    pub ends_interval: bool,
}

/// Builds a list of elements to add to or remove from a set. An empty list refers to all elements
/// of the set.
pub(crate) fn elements(
    table_id: TableId<'_>,
    set: &str,
    elements: &[RawElement],
) -> Result<Owned<sys::nftnl_set>, Error> {
    let mut object = set_named(table_id, set)?;
    object.build = Some(|header, set| {
        // SAFETY: called with two valid pointers.
        unsafe { sys::nftnl_set_elems_nlmsg_build_payload(header, set) }
    });

    for element in elements {
        add_element(&mut object, element)?;
    }
    Ok(object)
}

/// Appends an element to a set object in memory. Aborts the process if allocation fails.
fn add_element(object: &mut Owned<sys::nftnl_set>, element: &RawElement) -> Result<(), Error> {
    let verdict = match &element.data {
        Some(Data::Verdict(verdict)) => Some(verdict),
        _ => None,
    };
    let chain = verdict.and_then(Verdict::chain).map(c_string).transpose()?;
    let data = match &element.data {
        Some(Data::Mac(mac)) => mac.0.to_vec(),
        Some(Data::Mark(number)) => number.to_ne_bytes().to_vec(),
        Some(Data::Verdict(_)) | None => Vec::new(),
    };

    object.max_bytes += FIXED_ATTRIBUTES_BYTES;
    object.add_to_max_bytes(element.key.len());
    object.add_to_max_bytes(data.len());
    object.add_to_max_bytes(chain.as_deref().map_or(0, CStr::count_bytes));

    // SAFETY: the element is valid after the null check, and the set takes ownership of it. All
    // other data is copied.
    unsafe {
        let Some(raw) = NonNull::new(sys::nftnl_set_elem_alloc()) else {
            std::process::abort()
        };

        sys::nftnl_set_elem_set(
            raw.as_ptr(),
            sys::NFTNL_SET_ELEM_KEY as u16,
            element.key.as_ptr().cast(),
            element.key.len() as u32,
        );
        if element.ends_interval {
            sys::nftnl_set_elem_set_u32(
                raw.as_ptr(),
                sys::NFTNL_SET_ELEM_FLAGS as u16,
                libc::NFT_SET_ELEM_INTERVAL_END as u32,
            );
        }
        if let Some(ms) = element.timeout_ms {
            sys::nftnl_set_elem_set_u64(raw.as_ptr(), sys::NFTNL_SET_ELEM_TIMEOUT as u16, ms);
        }
        if let Some(ms) = element.left_ms {
            sys::nftnl_set_elem_set_u64(raw.as_ptr(), sys::NFTNL_SET_ELEM_EXPIRATION as u16, ms);
        }

        if !data.is_empty() {
            sys::nftnl_set_elem_set(
                raw.as_ptr(),
                sys::NFTNL_SET_ELEM_DATA as u16,
                data.as_ptr().cast(),
                data.len() as u32,
            );
        }
        if let Some(verdict) = verdict {
            sys::nftnl_set_elem_set_u32(
                raw.as_ptr(),
                sys::NFTNL_SET_ELEM_VERDICT as u16,
                verdict.number(),
            );
        }
        if let Some(chain) = &chain {
            sys::nftnl_set_elem_set_str(
                raw.as_ptr(),
                sys::NFTNL_SET_ELEM_CHAIN as u16,
                chain.as_ptr(),
            );
        }

        sys::nftnl_set_elem_add(object.as_ptr(), raw.as_ptr());
    }
    Ok(())
}
