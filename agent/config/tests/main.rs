//! Tests of reading, validating and printing configurations. They are modules of one executable, which is linked once.

mod accepted;
mod broken;
mod common;
mod documentation;
mod json_schema;
mod limits;
mod notes;
mod printed_form;
mod properties;
mod roles;
mod validator;
