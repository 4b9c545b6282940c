//! The read-only `hf://` backend: one commit of a model or data set on the Hugging Face Hub.
//!
//! The requests are those of the `huggingface_hub` library; see
//! <https://huggingface.co/docs/hub/api>. Unlike the other backends, this one follows redirects.

mod client;
mod repository;
mod scope;
mod settings;
mod store;
#[cfg(test)]
#[cfg(feature = "s3")]
mod tests;
mod throttle;

pub use store::HubProvider;
