//! Converts the errors of the metadata store to errors of the server.

use std::sync::Arc;

use arustio_meta::error::{EngineError, FatalError, StoreError};
use arustio_service::error::ServerError;
use arustio_types::Classify as _;

/// Converts the error of opening a metadata engine.
pub fn engine_error(error: EngineError) -> ServerError {
    ServerError::component("cannot open the metadata database")(error)
}

/// Converts an error with which the metadata node has failed to start or has stopped.
pub fn fatal_error(error: impl Into<Arc<FatalError>>) -> ServerError {
    let error = error.into();
    ServerError::Component {
        context: "the metadata node failed".to_owned(),
        kind: error.kind(),
        source: Box::new(error),
    }
}

/// Converts the error of a request to the local metadata node during startup.
pub(crate) fn store_error(error: StoreError) -> ServerError {
    ServerError::component("the metadata node did not respond")(error)
}
