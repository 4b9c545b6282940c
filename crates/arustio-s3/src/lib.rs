//! Serves an Arustio namespace through the S3 API.
