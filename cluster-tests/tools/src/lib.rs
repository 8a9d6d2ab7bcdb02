//! Programs that use the clusters of [`cluster_tests`], and that no cluster test needs: the [mod@bench], the soak, the upgrade test
//! and `keep-release`. They are a crate of their own so that CI does not build them.

pub mod bench;
