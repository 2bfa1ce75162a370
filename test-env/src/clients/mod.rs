//! Clients that use the VIP and record which host answers.

pub(crate) mod background_sender;
pub(crate) mod browser;
pub mod dns;
pub mod numbered;
pub(crate) mod ping;
pub mod tcp;
