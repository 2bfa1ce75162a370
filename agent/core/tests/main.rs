//! Tests of the core's public interface. They are modules of one executable, which is linked once.

mod joining;
mod ownership;
mod purity;
mod services;
