//! Migration from keepalived: imported configs behave as the originals did.
