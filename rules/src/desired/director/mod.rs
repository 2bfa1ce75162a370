//! Director mode: the rules that forward a service's packets to real servers.

pub(super) mod direct;
pub(super) mod forward;
pub(super) mod gateway;
pub(super) mod input_rules;
pub(super) mod ipvs_segments;
pub(super) mod marks;
pub(super) mod nat;
pub(super) mod peer_directors;
pub(super) mod persistent;
pub(super) mod resumption;
pub(super) mod server_replies;
pub(super) mod untranslated;
