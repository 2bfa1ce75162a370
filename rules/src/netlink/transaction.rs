//! nf_tables transactions: batches of changes that the kernel applies atomically.

use std::{ffi::c_char, ops::Range};

use nftnl::nftnl_sys::{self as sys, libc};
use nix::errno::Errno;

use super::{
    Error,
    error::{Object, from_errno},
    keys::raw_elements,
    object::{self, Owned, RawElement, TableId},
};
use crate::model::*;

/// Maximum number of elements per message. The element list is a single attribute, which is limited
/// to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 512;

/// A transaction under construction. Each message is recorded with its sequence number, because the
/// kernel uses that number to report which message it rejected.
pub(crate) struct Transaction {
    buffer: Vec<u8>,
    scratch: Scratch,
    /// Entry `n` holds the object kind and description of message `first_sequence + n`.
    steps: Vec<(Object, String)>,
    /// Offset of the last message in the buffer.
    last: usize,
    first_sequence: u32,
    /// Number of sets created so far. Used to give each set a unique ID.
    sets: u32,
}

impl Transaction {
    /// Starts a transaction whose messages are numbered from `first_sequence`.
    pub(crate) fn new(first_sequence: u32) -> Self {
        let mut this = Self {
            buffer: Vec::new(),
            scratch: Scratch::new(),
            steps: Vec::new(),
            last: 0,
            first_sequence,
            sets: 0,
        };
        this.frame("start an nf_tables transaction", sys::nftnl_batch_begin);
        this
    }

    /// Recreates the table, discarding its old contents.
    pub(crate) fn replace(&mut self, table: &Table) -> Result<(), Error> {
        let home = TableId::from(table);
        let name = format!("table {home}");
        // Add the table first, so that deleting it cannot fail.
        self.table(
            home,
            &[],
            libc::NFT_MSG_NEWTABLE,
            libc::NLM_F_CREATE,
            format!("add {name}"),
        )?;
        self.table(
            home,
            &[],
            libc::NFT_MSG_DELTABLE,
            0,
            format!("delete {name}"),
        )?;
        self.table(
            home,
            &table.userdata(),
            libc::NFT_MSG_NEWTABLE,
            libc::NLM_F_CREATE,
            format!("add {name}"),
        )?;
        // Add all chains first, because rules and maps may refer to a later chain.
        for chain in &table.chains {
            self.chain(home, chain)?;
        }
        for set in &table.sets {
            self.set(home, set)?;
        }
        for set in &table.sets {
            self.add_elements(home, set.key, &set.name, &set.elements)?;
        }
        for chain in &table.chains {
            self.add_rules(home, &chain.name, &chain.rules)?;
        }
        Ok(())
    }

    /// Deletes the table.
    pub(crate) fn delete(&mut self, home: TableId<'_>) -> Result<(), Error> {
        let what = format!("delete table {home}");
        self.table(home, &[], libc::NFT_MSG_DELTABLE, 0, what)
    }

    fn table(
        &mut self,
        home: TableId<'_>,
        userdata: &[u8],
        kind: i32,
        flags: i32,
        what: String,
    ) -> Result<(), Error> {
        self.message(
            Object::Table,
            what,
            kind,
            home,
            flags,
            object::table(home, userdata),
        )
    }

    /// Adds a set without its elements.
    pub(crate) fn set(&mut self, home: TableId<'_>, set: &Set) -> Result<(), Error> {
        self.sets += 1;
        let what = format!("add set {home} {}", set.name);
        self.message(
            Object::Set,
            what,
            libc::NFT_MSG_NEWSET,
            home,
            libc::NLM_F_CREATE,
            object::set(home, set, self.sets),
        )
    }

    /// Deletes a set and its elements.
    pub(crate) fn delete_set(&mut self, home: TableId<'_>, set: &str) -> Result<(), Error> {
        let what = format!("delete set {home} {set}");
        self.message(
            Object::Set,
            what,
            libc::NFT_MSG_DELSET,
            home,
            0,
            object::set_named(home, set),
        )
    }

    /// Deletes a chain, which must be empty.
    pub(crate) fn delete_chain(&mut self, home: TableId<'_>, chain: &str) -> Result<(), Error> {
        let what = format!("delete chain {home} {chain}");
        self.message(
            Object::Chain,
            what,
            libc::NFT_MSG_DELCHAIN,
            home,
            0,
            object::chain_named(home, chain),
        )
    }

    /// Adds a chain without its rules.
    pub(crate) fn chain(&mut self, home: TableId<'_>, chain: &Chain) -> Result<(), Error> {
        let mut what = format!("add chain {home} {}", chain.name);
        let mut kind = Object::Chain;
        if let Some(hook) = &chain.hook {
            what += &format!(" ({})", hook.place.to_nft());
            kind = match hook.place {
                HookPoint::Egress(_) => Object::EgressChain,
                HookPoint::Ingress(_) => Object::Chain,
                _ => Object::InetChain,
            };
        }
        self.message(
            kind,
            what,
            libc::NFT_MSG_NEWCHAIN,
            home,
            libc::NLM_F_CREATE,
            object::chain(home, chain),
        )
    }

    /// Appends rules to a chain.
    pub(crate) fn add_rules(
        &mut self,
        home: TableId<'_>,
        chain: &str,
        rules: &[Rule],
    ) -> Result<(), Error> {
        for (number, rule) in (1..).zip(rules) {
            let what = format!(
                "add rule {number} of chain {home} {chain}: {}",
                rule.to_nft()
            );
            let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND;
            let kind = match home.family {
                Family::Netdev => Object::Rules,
                _ => Object::InetRules,
            };
            self.message(
                kind,
                what,
                libc::NFT_MSG_NEWRULE,
                home,
                flags,
                object::rule(home, chain, rule),
            )?;
        }
        Ok(())
    }

    /// Removes all rules from a chain.
    pub(crate) fn flush_chain(&mut self, home: TableId<'_>, chain: &str) -> Result<(), Error> {
        let what = format!("flush chain {home} {chain}");
        self.message(
            Object::ChainContents,
            what,
            libc::NFT_MSG_DELRULE,
            home,
            0,
            object::rule_selector(home, Some(chain)),
        )
    }

    /// Adds or removes a chain, with its rules.
    pub(crate) fn edit_chain(&mut self, home: TableId<'_>, edit: &ChainEdit) -> Result<(), Error> {
        match edit {
            ChainEdit::Add(chain) => {
                self.chain(home, chain)?;
                self.add_rules(home, &chain.name, &chain.rules)
            }
            ChainEdit::Remove(chain) => {
                self.flush_chain(home, chain)?;
                self.delete_chain(home, chain)
            }
        }
    }

    /// Changes a set or map.
    pub(crate) fn edit(&mut self, home: TableId<'_>, edit: &Edit) -> Result<(), Error> {
        if edit.flush {
            self.flush_set(home, &edit.set)?;
        }
        self.remove_elements(home, edit.key, &edit.set, &edit.out)?;
        self.add_elements(home, edit.key, &edit.set, &edit.into)
    }

    /// Removes all elements from a set. Unlike deleting by key, this does not fail for expired
    /// elements.
    pub(crate) fn flush_set(&mut self, home: TableId<'_>, set: &str) -> Result<(), Error> {
        self.element_message(home, set, "flush", libc::NFT_MSG_DELSETELEM, 0, &[])
    }

    /// Adds elements to a set. Elements that already exist are left unchanged.
    pub(crate) fn add_elements(
        &mut self,
        home: TableId<'_>,
        key: KeyType,
        set: &str,
        elements: &[Element],
    ) -> Result<(), Error> {
        self.add_raw(home, set, &raw_elements(elements, key))
    }

    /// Like `add_elements`, but for raw elements.
    pub(crate) fn add_raw(
        &mut self,
        home: TableId<'_>,
        set: &str,
        raw: &[RawElement],
    ) -> Result<(), Error> {
        for chunk in raw.chunks(ELEMENTS_PER_MESSAGE) {
            let (kind, flags) = (libc::NFT_MSG_NEWSETELEM, libc::NLM_F_CREATE);
            self.element_message(home, set, "add elements to", kind, flags, chunk)?;
        }
        Ok(())
    }

    /// Removes elements from a set by key. The transaction fails if any of them does not exist.
    pub(crate) fn remove_elements(
        &mut self,
        home: TableId<'_>,
        key: KeyType,
        set: &str,
        elements: &[Element],
    ) -> Result<(), Error> {
        let mut raw = raw_elements(elements, key);
        raw.iter_mut()
            .for_each(|element| (element.timeout_ms, element.data) = (None, None));
        self.remove_raw(home, set, &raw)
    }

    /// Like `remove_elements`, but for raw elements, which must contain only keys.
    pub(crate) fn remove_raw(
        &mut self,
        home: TableId<'_>,
        set: &str,
        raw: &[RawElement],
    ) -> Result<(), Error> {
        for chunk in raw.chunks(ELEMENTS_PER_MESSAGE) {
            let kind = libc::NFT_MSG_DELSETELEM;
            self.element_message(home, set, "remove elements from", kind, 0, chunk)?;
        }
        Ok(())
    }

    fn element_message(
        &mut self,
        home: TableId<'_>,
        set: &str,
        verb: &str,
        kind: i32,
        flags: i32,
        elements: &[RawElement],
    ) -> Result<(), Error> {
        let what = format!("{verb} set {home} {set}");
        self.message(
            Object::Elements,
            what,
            kind,
            home,
            flags,
            object::elements(home, set, elements),
        )
    }

    /// Whether the transaction has no changes.
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.len() <= 1
    }

    /// Finishes the transaction so that it can be sent.
    ///
    /// Only the last change requests an acknowledgement, because acknowledging every change would
    /// overflow the receive buffer at about 400 messages. Errors are always reported.
    pub(crate) fn finish(mut self) -> FinishedTransaction {
        if self.steps.len() > 1 {
            set_flag(&mut self.buffer[self.last..], libc::NLM_F_ACK);
        }
        let acknowledged = self.next_sequence().wrapping_sub(1);
        self.frame("end the nf_tables transaction", sys::nftnl_batch_end);
        FinishedTransaction {
            buffer: self.buffer,
            steps: self.steps,
            first_sequence: self.first_sequence,
            acknowledged,
        }
    }

    fn next_sequence(&self) -> u32 {
        self.first_sequence.wrapping_add(self.steps.len() as u32)
    }

    fn frame(
        &mut self,
        what: &str,
        write: unsafe extern "C" fn(*mut c_char, u32) -> *mut libc::nlmsghdr,
    ) {
        let sequence = self.next_sequence();
        // SAFETY: the scratch buffer has room for any message, and this one is only about two dozen
        // bytes.
        unsafe { write(self.scratch.start(), sequence) };
        self.keep(Object::Batch, what.into());
    }

    fn message<T>(
        &mut self,
        about: Object,
        what: String,
        kind: i32,
        home: TableId<'_>,
        flags: i32,
        object: Result<Owned<T>, Error>,
    ) -> Result<(), Error> {
        let object = object?;
        let sequence = self.next_sequence();
        self.scratch
            .start_message(kind, home.family_number(), flags, sequence);
        object.write(&mut self.scratch);
        self.keep(about, what);
        Ok(())
    }

    fn keep(&mut self, object: Object, what: String) {
        self.last = self.buffer.len();
        self.buffer.extend_from_slice(self.scratch.message());
        self.steps.push((object, what));
    }
}

/// A transaction that is ready to be sent.
pub(crate) struct FinishedTransaction {
    pub buffer: Vec<u8>,
    /// Sequence number of the change that is acknowledged if the transaction succeeds.
    pub acknowledged: u32,
    first_sequence: u32,
    steps: Vec<(Object, String)>,
}

impl FinishedTransaction {
    /// Returns the range of sequence numbers that the transaction uses.
    pub(crate) fn sequences(&self) -> Range<u32> {
        self.first_sequence..self.first_sequence.wrapping_add(self.steps.len() as u32)
    }

    /// Builds the error for the rejected message with the given sequence number.
    pub(crate) fn error_for(&self, sequence: u32, errno: Errno) -> Error {
        let n = sequence.wrapping_sub(self.first_sequence) as usize;
        let (object, what) = self
            .steps
            .get(n)
            .cloned()
            .unwrap_or((Object::Batch, "commit".into()));
        from_errno(object, what, errno)
    }
}

/// A buffer for one message, aligned for its header.
pub(crate) struct Scratch(Vec<u32>);

impl Scratch {
    pub(crate) fn new() -> Self {
        Self(vec![
            0;
            nftnl::nft_nlmsg_maxsize() as usize / size_of::<u32>()
                + 1
        ])
    }

    fn start(&mut self) -> *mut c_char {
        self.0.as_mut_ptr().cast()
    }

    /// Starts an nf_tables message, replacing the previous one.
    pub(crate) fn start_message(&mut self, kind: i32, family: u16, flags: i32, sequence: u32) {
        // SAFETY: the buffer is aligned for a header, and is always far larger than one.
        unsafe {
            sys::nftnl_nlmsg_build_hdr(self.start(), kind as u16, family, flags as u16, sequence);
        }
    }

    /// Makes room to append `bytes` bytes to the current message, and returns its header.
    pub(super) fn reserve(&mut self, bytes: usize) -> *mut libc::nlmsghdr {
        let used = self.message().len();
        assert!(
            used >= size_of::<libc::nlmsghdr>(),
            "no message was started"
        );

        let words = (used + bytes).div_ceil(size_of::<u32>());
        if words > self.0.len() {
            self.0.resize(words, 0);
        }
        self.start().cast()
    }

    /// Returns the current message, padded to a multiple of four bytes.
    pub(crate) fn message(&self) -> &[u8] {
        // The first field of a message is its length.
        let words = (self.0[0] as usize)
            .div_ceil(size_of::<u32>())
            .min(self.0.len());
        let words = &self.0[..words];
        // SAFETY: it is always valid to read integers as bytes.
        unsafe { std::slice::from_raw_parts(words.as_ptr().cast(), size_of_val(words)) }
    }
}

fn set_flag(message: &mut [u8], flag: i32) {
    // struct nlmsghdr starts with the length (4 bytes), type (2 bytes) and flags (2 bytes).
    if let Some(bytes) = message.get_mut(6..8) {
        let flags = u16::from_ne_bytes([bytes[0], bytes[1]]) | flag as u16;
        bytes.copy_from_slice(&flags.to_ne_bytes());
    }
}
