//! Tests of reading, validating and printing configurations. They are modules of one executable,
//! which is linked once.

mod accepted;
mod broken;
mod common;
mod documentation;
mod floating_addresses;
mod following_default;
mod json_schema;
mod limits;
mod malformed_input;
mod notes;
mod printed_form;
mod roles;
mod round_trip;
mod service_keys;
#[allow(clippy::unwrap_used)]
mod validator;
