//! Which right a request to S3 needs, by its name in policies.
//!
//! Stores say that access is denied and seldom to what; the request itself tells.

use http::{Method, Request};

/// The right that a request needs.
pub(super) fn right<T>(request: &Request<T>) -> &'static str {
    let query = request.uri().query().unwrap_or_default();
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    let asks = |name: &str| names.clone().any(|known| known == name);
    match *request.method() {
        Method::GET if asks("list-type") => "s3:ListBucket",
        Method::GET if asks("uploads") => "s3:ListBucketMultipartUploads",
        Method::GET if asks("tagging") => "s3:GetObjectTagging",
        Method::GET | Method::HEAD => "s3:GetObject",
        Method::DELETE if asks("uploadId") => "s3:AbortMultipartUpload",
        Method::DELETE => "s3:DeleteObject",
        Method::POST if asks("delete") => "s3:DeleteObject",
        _ if request.headers().contains_key("x-amz-copy-source") => {
            "s3:PutObject, or s3:GetObject of what is copied"
        }
        _ if request.headers().contains_key("x-amz-tagging") => {
            "s3:PutObject and s3:PutObjectTagging"
        }
        _ => "s3:PutObject",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_tells_which_right_it_needs() {
        let needs = |line: &str| {
            let (method, uri) = line.split_once(' ').unwrap();
            right(&Request::builder().method(method).uri(uri).body(()).unwrap())
        };
        let table = [
            ("GET /b?list-type=2&prefix=uploads", "s3:ListBucket"),
            ("GET /b?uploads=&prefix=k", "s3:ListBucketMultipartUploads"),
            ("GET /b/k", "s3:GetObject"),
            ("HEAD /b/k", "s3:GetObject"),
            ("PUT /b/k", "s3:PutObject"),
            ("PUT /b/k?partNumber=1&uploadId=u", "s3:PutObject"),
            ("POST /b/k?uploads=", "s3:PutObject"),
            ("POST /b/k?uploadId=u", "s3:PutObject"),
            ("DELETE /b/k?uploadId=u", "s3:AbortMultipartUpload"),
            ("DELETE /b/k", "s3:DeleteObject"),
            ("POST /b?delete=", "s3:DeleteObject"),
        ];
        for (request, right) in table {
            assert_eq!(needs(request), right, "{request}");
        }
    }
}
