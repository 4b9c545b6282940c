//! Maps an S3 request to the IAM permission that it requires.
//!
//! Stores rarely name the missing permission when they deny access, so it is derived from the
//! request.

use http::{Method, Request};

/// Returns the name of the IAM permission that `request` requires, such as `s3:GetObject`, for use
/// in error messages.
pub(super) fn required_permission<T>(request: &Request<T>) -> &'static str {
    let query = request.uri().query().unwrap_or_default();
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    let has_param = |name: &str| names.clone().any(|known| known == name);
    match *request.method() {
        Method::GET if has_param("list-type") => "s3:ListBucket",
        Method::GET if has_param("uploads") => "s3:ListBucketMultipartUploads",
        Method::GET if has_param("uploadId") => "s3:ListMultipartUploadParts",
        Method::GET if has_param("object-lock") => "s3:GetBucketObjectLockConfiguration",
        Method::GET if has_param("tagging") => "s3:GetObjectTagging",
        Method::PUT if has_param("tagging") => "s3:PutObjectTagging",
        Method::GET if has_param("annotationName") => "s3:GetObjectAnnotation",
        Method::GET if has_param("annotation") => "s3:ListObjectAnnotations",
        Method::PUT if has_param("annotation") => "s3:PutObjectAnnotation",
        Method::GET if has_param("versions") => "s3:ListBucketVersions",
        Method::GET if has_param("versionId") => "s3:GetObjectVersion",
        Method::GET | Method::HEAD => "s3:GetObject",
        Method::DELETE if has_param("uploadId") => "s3:AbortMultipartUpload",
        Method::DELETE => "s3:DeleteObject",
        Method::POST if has_param("delete") => "s3:DeleteObject",
        _ if request.headers().contains_key("x-amz-copy-source") => {
            "s3:PutObject, or s3:GetObject on the copy source"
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
    fn each_request_maps_to_its_required_permission() {
        let needs = |line: &str| {
            let (method, uri) = line.split_once(' ').unwrap();
            required_permission(&Request::builder().method(method).uri(uri).body(()).unwrap())
        };
        let table = [
            ("GET /b?list-type=2&prefix=uploads", "s3:ListBucket"),
            ("GET /b?uploads=&prefix=k", "s3:ListBucketMultipartUploads"),
            ("GET /b/k?uploadId=u", "s3:ListMultipartUploadParts"),
            ("GET /b/k", "s3:GetObject"),
            ("HEAD /b/k", "s3:GetObject"),
            ("PUT /b/k", "s3:PutObject"),
            ("PUT /b/k?tagging=", "s3:PutObjectTagging"),
            ("PUT /b/k?partNumber=1&uploadId=u", "s3:PutObject"),
            ("POST /b/k?uploads=", "s3:PutObject"),
            ("POST /b/k?uploadId=u", "s3:PutObject"),
            ("DELETE /b/k?uploadId=u", "s3:AbortMultipartUpload"),
            ("DELETE /b/k", "s3:DeleteObject"),
            ("POST /b?delete=", "s3:DeleteObject"),
        ];
        for (request, permission) in table {
            assert_eq!(needs(request), permission, "{request}");
        }
    }
}
