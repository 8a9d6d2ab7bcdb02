//! Enables the failpoints, and each feature of a shared dependency that any test needs.
//!
//! Cargo chooses features by the selected packages, and compiles a crate again for each choice. This crate is a member of the
//! workspace and a dev-dependency of a default member, so `cargo test`, `cargo test --workspace` and `cargo build --workspace`
//! share one build. `scripts/test.sh features` names what is missing here. A plain `cargo build` gets none of it.
