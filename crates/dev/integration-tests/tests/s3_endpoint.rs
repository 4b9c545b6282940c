//! Tests of the S3 endpoint, with signed HTTP requests against a server in this process.

mod abuse;
mod attributes;
mod buckets;
mod completion_retries;
mod conformance;
mod costs;
mod deletes;
mod fixture;
mod http;
mod listing;
mod objects;
mod request_counts;
mod revalidation;
mod role;
mod single_sign_on;
mod tls;
mod uploads;
mod validators;
mod write_costs;
