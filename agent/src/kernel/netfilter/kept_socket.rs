//! Keeps a thread's netfilter sockets open between its readings, because closing one delays every
//! transaction on the machine.

use std::cell::RefCell;

use onemac_rules::netlink::{Error, Netfilter};

use crate::config::instance::open_netfilter;

thread_local! {
    /// A thread has several only if it makes one request in the middle of another.
    static IDLE_SOCKETS: RefCell<Vec<Netfilter>> = RefCell::default();
}

/// Makes requests on a socket for this instance's tables. After a failure, the socket is closed,
/// because replies may be left in it.
pub fn with_kept_socket<T>(
    requests: impl FnOnce(&mut Netfilter) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut socket = match IDLE_SOCKETS.with_borrow_mut(Vec::pop) {
        Some(socket) => socket,
        None => open_netfilter()?,
    };

    let output = requests(&mut socket)?;
    IDLE_SOCKETS.with_borrow_mut(|idle| idle.push(socket));
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_sockets() -> usize {
        IDLE_SOCKETS.with_borrow(Vec::len)
    }

    #[test]
    fn socket_is_reused_until_a_request_fails() {
        with_kept_socket(|_| Ok(())).unwrap();
        assert_eq!(idle_sockets(), 1);
        assert_eq!(with_kept_socket(|_| Ok(idle_sockets())).unwrap(), 0);

        with_kept_socket::<()>(|_| Err(Error::LeaseRemoved)).unwrap_err();
        assert_eq!(idle_sockets(), 0);
    }
}
