//! nf_tables transactions: batches of changes that the kernel applies atomically.

use std::{ffi::c_char, ops::Range};

use nftnl::nftnl_sys::{self as sys, libc};
use nix::errno::Errno;

use super::{
    Error,
    error::{Object, from_errno},
    intervals,
    keys::raw_elements,
    object::{self, Owned, RawElement, TableId},
};
use crate::model::*;

/// Maximum number of elements per message. The element list is a single attribute, which is limited
/// to 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 512;

/// The messages that either change the ruleset or fail.
const ALWAYS_CHANGING: [i32; 4] = [
    libc::NFT_MSG_NEWRULE,
    libc::NFT_MSG_DELTABLE,
    libc::NFT_MSG_DELCHAIN,
    libc::NFT_MSG_DELSET,
];

/// A transaction under construction. Each message is recorded with its sequence number, because the
/// kernel uses that number to report which message it rejected.
pub(crate) struct Transaction {
    buffer: Vec<u8>,
    scratch: Scratch,
    /// Entry `n` holds the object kind and description of message `first_sequence + n`.
    steps: Vec<(Object, String)>,
    /// Offset of the first change in the buffer.
    first: usize,
    /// Offset of the last message in the buffer.
    last: usize,
    first_sequence: u32,
    /// Number of sets created so far. Used to give each set a unique ID.
    sets: u32,
    /// See [`FinishedTransaction::always_changes`].
    always_changes: bool,
}

impl Transaction {
    /// Starts a transaction whose messages are numbered from `first_sequence`.
    pub(crate) fn new(first_sequence: u32) -> Self {
        let mut this = Self {
            buffer: Vec::new(),
            scratch: Scratch::new(),
            steps: Vec::new(),
            first: 0,
            last: 0,
            first_sequence,
            sets: 0,
            always_changes: false,
        };
        this.batch_delimiter("start an nf_tables transaction", sys::nftnl_batch_begin);
        this.first = this.buffer.len();
        this
    }

    /// Recreates the table, discarding its old contents.
    pub(crate) fn replace(&mut self, table: &Table) -> Result<(), Error> {
        let table_id = TableId::from(table);

        // Add the table first, so that deleting it cannot fail.
        self.add_table(table_id, &[])?;
        self.delete(table_id)?;
        self.add_table(table_id, &table.userdata())?;

        // Add all chains first, because rules and maps may refer to a later chain.
        for chain in &table.chains {
            self.chain(table_id, chain)?;
        }
        for set in &table.sets {
            self.set(table_id, set)?;
        }

        for set in &table.sets {
            self.add_elements(table_id, set.key, &set.name, &set.elements)?;
        }
        for chain in &table.chains {
            self.add_rules(table_id, &chain.name, &chain.rules)?;
        }
        Ok(())
    }

    /// Deletes the table.
    pub(crate) fn delete(&mut self, table_id: TableId<'_>) -> Result<(), Error> {
        let what = format!("delete table {table_id}");
        self.message(
            Object::Table,
            what,
            libc::NFT_MSG_DELTABLE,
            table_id,
            0,
            object::table(table_id, &[]),
        )
    }

    fn add_table(&mut self, table_id: TableId<'_>, userdata: &[u8]) -> Result<(), Error> {
        let what = format!("add table {table_id}");
        self.message(
            Object::Table,
            what,
            libc::NFT_MSG_NEWTABLE,
            table_id,
            libc::NLM_F_CREATE,
            object::table(table_id, userdata),
        )
    }

    /// Adds a set without its elements.
    pub(crate) fn set(&mut self, table_id: TableId<'_>, set: &Set) -> Result<(), Error> {
        self.sets += 1;
        let what = format!("add set {table_id} {}", set.name);
        self.message(
            Object::Set,
            what,
            libc::NFT_MSG_NEWSET,
            table_id,
            libc::NLM_F_CREATE,
            object::set(table_id, set, self.sets),
        )
    }

    /// Deletes a set and its elements.
    pub(crate) fn delete_set(&mut self, table_id: TableId<'_>, set: &str) -> Result<(), Error> {
        let what = format!("delete set {table_id} {set}");
        self.message(
            Object::Set,
            what,
            libc::NFT_MSG_DELSET,
            table_id,
            0,
            object::set_named(table_id, set),
        )
    }

    /// Deletes a chain, which must be empty.
    pub(crate) fn delete_chain(&mut self, table_id: TableId<'_>, chain: &str) -> Result<(), Error> {
        let what = format!("delete chain {table_id} {chain}");
        self.message(
            Object::Chain,
            what,
            libc::NFT_MSG_DELCHAIN,
            table_id,
            0,
            object::chain_named(table_id, chain),
        )
    }

    /// Adds a chain without its rules.
    pub(crate) fn chain(&mut self, table_id: TableId<'_>, chain: &Chain) -> Result<(), Error> {
        let mut what = format!("add chain {table_id} {}", chain.name);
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
            table_id,
            libc::NLM_F_CREATE,
            object::chain(table_id, chain),
        )
    }

    /// Appends rules to a chain.
    pub(crate) fn add_rules(
        &mut self,
        table_id: TableId<'_>,
        chain: &str,
        rules: &[Rule],
    ) -> Result<(), Error> {
        let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND;
        let kind = match table_id.family {
            Family::Netdev => Object::Rules,
            _ => Object::InetRules,
        };

        for (number, rule) in (1..).zip(rules) {
            let what = format!(
                "add rule {number} of chain {table_id} {chain}: {}",
                rule.to_nft()
            );
            self.message(
                kind,
                what,
                libc::NFT_MSG_NEWRULE,
                table_id,
                flags,
                object::rule(table_id, chain, rule),
            )?;
        }
        Ok(())
    }

    /// Removes all rules from a chain.
    pub(crate) fn flush_chain(&mut self, table_id: TableId<'_>, chain: &str) -> Result<(), Error> {
        let what = format!("flush chain {table_id} {chain}");
        self.message(
            Object::ChainContents,
            what,
            libc::NFT_MSG_DELRULE,
            table_id,
            0,
            object::rule_selector(table_id, Some(chain)),
        )
    }

    /// Adds, fills or removes a chain.
    pub(crate) fn edit_chain(
        &mut self,
        table_id: TableId<'_>,
        edit: &ChainEdit,
    ) -> Result<(), Error> {
        match edit {
            ChainEdit::Add(chain) => {
                self.chain(table_id, chain)?;
                self.add_rules(table_id, &chain.name, &chain.rules)
            }
            ChainEdit::Fill(chain) => self.add_rules(table_id, &chain.name, &chain.rules),
            ChainEdit::Remove(chain) => {
                self.flush_chain(table_id, chain)?;
                self.delete_chain(table_id, chain)
            }
        }
    }

    /// Changes a set or map.
    pub(crate) fn edit(&mut self, table_id: TableId<'_>, edit: &Edit) -> Result<(), Error> {
        if edit.flush {
            self.flush_set(table_id, &edit.set)?;
        }
        self.remove_elements(table_id, edit.key, &edit.set, &edit.out)?;
        self.add_elements(table_id, edit.key, &edit.set, &edit.into)
    }

    /// Removes all elements from a set. Unlike deleting by key, this does not fail for expired
    /// elements.
    pub(crate) fn flush_set(&mut self, table_id: TableId<'_>, set: &str) -> Result<(), Error> {
        self.element_message(table_id, set, "flush", libc::NFT_MSG_DELSETELEM, 0, &[])
    }

    /// Adds elements to a set. Elements that already exist are left unchanged.
    pub(crate) fn add_elements(
        &mut self,
        table_id: TableId<'_>,
        key: KeyType,
        set: &str,
        elements: &[Element],
    ) -> Result<(), Error> {
        let mut raw = raw_elements(elements, key);
        if key.is_interval() {
            raw = intervals::boundaries(raw);
        }
        self.add_raw(table_id, set, &raw)
    }

    /// Like `add_elements`, but for raw elements.
    pub(crate) fn add_raw(
        &mut self,
        table_id: TableId<'_>,
        set: &str,
        raw: &[RawElement],
    ) -> Result<(), Error> {
        for chunk in raw.chunks(ELEMENTS_PER_MESSAGE) {
            let kind = libc::NFT_MSG_NEWSETELEM;
            let flags = libc::NLM_F_CREATE;
            self.element_message(table_id, set, "add elements to", kind, flags, chunk)?;
        }
        Ok(())
    }

    /// Removes elements from a set by key. The transaction fails if any of them does not exist.
    pub(crate) fn remove_elements(
        &mut self,
        table_id: TableId<'_>,
        key: KeyType,
        set: &str,
        elements: &[Element],
    ) -> Result<(), Error> {
        let mut raw = raw_elements(elements, key);
        for element in &mut raw {
            element.timeout_ms = None;
            element.data = None;
        }
        self.remove_raw(table_id, set, &raw)
    }

    /// Like `remove_elements`, but for raw elements, which must contain only keys.
    pub(crate) fn remove_raw(
        &mut self,
        table_id: TableId<'_>,
        set: &str,
        raw: &[RawElement],
    ) -> Result<(), Error> {
        for chunk in raw.chunks(ELEMENTS_PER_MESSAGE) {
            let kind = libc::NFT_MSG_DELSETELEM;
            self.element_message(table_id, set, "remove elements from", kind, 0, chunk)?;
            self.always_changes = true;
        }
        Ok(())
    }

    fn element_message(
        &mut self,
        table_id: TableId<'_>,
        set: &str,
        verb: &str,
        kind: i32,
        flags: i32,
        elements: &[RawElement],
    ) -> Result<(), Error> {
        let what = format!("{verb} set {table_id} {set}");
        self.message(
            Object::Elements,
            what,
            kind,
            table_id,
            flags,
            object::elements(table_id, set, elements),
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
    ///
    /// If the transaction may change nothing, its first change requests an echo. The kernel then
    /// also reports the new generation, if there is one. Other transactions do without, because the
    /// echo has a message for each element or rule that the first change affects.
    pub(crate) fn finish(mut self) -> FinishedTransaction {
        if !self.is_empty() {
            set_flag(&mut self.buffer[self.last..], libc::NLM_F_ACK);
        }
        if !self.always_changes {
            set_flag(&mut self.buffer[self.first..], libc::NLM_F_ECHO);
        }
        let acknowledged = self.next_sequence().wrapping_sub(1);

        self.batch_delimiter("end the nf_tables transaction", sys::nftnl_batch_end);
        FinishedTransaction {
            buffer: self.buffer,
            steps: self.steps,
            first_sequence: self.first_sequence,
            acknowledged,
            always_changes: self.always_changes,
        }
    }

    fn next_sequence(&self) -> u32 {
        self.first_sequence.wrapping_add(self.steps.len() as u32)
    }

    fn batch_delimiter(
        &mut self,
        what: &str,
        write: unsafe extern "C" fn(*mut c_char, u32) -> *mut libc::nlmsghdr,
    ) {
        let sequence = self.next_sequence();
        // SAFETY: the scratch buffer has room for any message, and this one is only about two dozen
        // bytes.
        unsafe { write(self.scratch.start(), sequence) };
        self.push_message(Object::Batch, what.into());
    }

    fn message<T>(
        &mut self,
        about: Object,
        what: String,
        kind: i32,
        table_id: TableId<'_>,
        flags: i32,
        object: Result<Owned<T>, Error>,
    ) -> Result<(), Error> {
        let object = object?;
        let sequence = self.next_sequence();
        self.scratch
            .start_message(kind, table_id.family_number(), flags, sequence);
        object.write(&mut self.scratch);
        self.push_message(about, what);
        self.always_changes |= ALWAYS_CHANGING.contains(&kind);
        Ok(())
    }

    fn push_message(&mut self, object: Object, what: String) {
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
    /// Whether success means that the ruleset has changed. A flush of something empty succeeds
    /// without a change, and so does adding something that exists.
    pub always_changes: bool,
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
        let words = nftnl::nft_nlmsg_maxsize() as usize / size_of::<u32>() + 1;
        Self(vec![0; words])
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
