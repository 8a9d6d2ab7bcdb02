//! Identities, rights and secrets.

mod audit;
mod ca;
mod confinement;
mod enroll;
mod identity;
mod privacy;
pub mod rights;
mod secrets;
pub mod secrets_key;
mod tokens;
mod trust;
