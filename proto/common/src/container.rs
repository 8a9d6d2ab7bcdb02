//! What a provider tells the agent of a container through its environment.

/// The variable with the directory that the agent creates if the parent of its data directory is missing. The parent
/// then becomes a link to that directory, unless both are the same.
pub const DATA_PARENT_VARIABLE: &str = "HODEI_DATA_PARENT";
