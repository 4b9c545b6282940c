//! The read-only web console of an Arustio cluster. See `docs/design/interfaces.md`.
//!
//! A [`Console`] turns HTTP requests into responses and opens no sockets. It checks no grants
//! itself: each session calls the cluster with its user's credentials. No module opens a file, so
//! no response can contain a file's content.
//!
//! | module | contents |
//! |---|---|
//! | `console` | Checks each request's host, transport and session, and routes it |
//! | `secrets` | The bounded tables of login URLs and sessions |
//! | `session` | A user's clients |
//! | `views` | The JSON documents under `/console/api/` |
//! | `view_limit` | The limit on each user's concurrent views |
//! | `assets` | The embedded HTML, CSS and JavaScript, which have no build step |
//! | `response` | Status codes and security headers |
#![forbid(unsafe_code)]

mod assets;
mod console;
mod response;
mod secrets;
mod session;
mod view_limit;
mod views;

pub use console::{Console, ConsoleSettings, Transport};
pub use session::ConsoleUser;
