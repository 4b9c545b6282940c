//! Generates the pages in `docs/reference` from the code, and compares them with the checked-in
//! files. With `ARUSTIO_UPDATE_DOCS` set, as by `cargo xtask docs`, the tests rewrite the files.

mod cli;
mod metrics;
mod mount_options;
mod page;
mod settings;
mod source;
