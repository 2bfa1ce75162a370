//! Wakes the clients that wait for a host that has failed.
//!
//! A client learns that its connection is lost only when it sends, and one that waits for data
//! never does. Each host therefore finds its [`lasting`] connections, and its [`sharing`] sends
//! their [`list`] to two peers. If the host fails, their [`waker`] has those clients *tickled*: they
//! get a segment with a wrong sequence number, and the owner of their slice resets their answer.
//! A host does the same for the connections that it has [`closed`] while it was cut off.
//!
//! None of this needs agreement or an exact copy. A connection that still exists survives a tickle,
//! and a client without one ignores it.
//!
//! The exception is a partition between the hosts. Both sides then serve every slice, so a client's
//! answer also reaches a host that resets it.

pub mod closed;
pub mod hosts;
pub mod lasting;
pub mod list;
pub mod sharing;
pub mod waker;
pub mod wave;
