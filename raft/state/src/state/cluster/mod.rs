//! The cluster itself: its members and tokens, its clock, notifications, and the outcomes of requests.

mod clock_step;
mod notifications;
mod registry;
mod requests;
