//! Everything that the tester allows although it falls short of the promises.

mod clients;
mod hosts;
mod unsupported;

pub use self::clients::ClientHarm;
pub use self::hosts::HostHarm;
pub use self::unsupported::UNSUPPORTED;

pub struct Exception<Test> {
    pub name: &'static str,
    /// Why the product behaves in this way.
    pub reason: &'static str,
    pub applies: Test,
}
