//! Builds the session policy that limits a temporary credential to a mount's prefix.

use serde_json::json;

/// What a temporary credential is for.
#[derive(Debug, Clone, Copy)]
pub(super) struct PolicyScope<'a> {
    /// The AWS partition, such as `aws` or `aws-cn`.
    pub(super) partition: &'a str,
    pub(super) bucket: &'a str,
    /// The mount's key prefix, which is empty or ends in `/`.
    pub(super) prefix: &'a str,
    pub(super) readonly: bool,
    /// Whether the store is Amazon S3, which has annotations and checks the access to KMS keys.
    pub(super) is_amazon: bool,
}

/// Returns the policy document as JSON. The credential gets only the permissions that both this
/// policy and its role allow.
pub(super) fn session_policy(scope: PolicyScope<'_>) -> String {
    let bucket = format!("arn:{}:s3:::{}", scope.partition, escape(scope.bucket));
    let keys = format!("{}*", escape(scope.prefix));
    let mut object_actions = vec!["s3:GetObject", "s3:GetObjectTagging", "s3:GetObjectVersion"];
    let mut kms_actions = vec!["kms:Decrypt"];
    if !scope.readonly {
        object_actions.extend([
            "s3:PutObject",
            "s3:PutObjectTagging",
            "s3:DeleteObject",
            "s3:AbortMultipartUpload",
            "s3:ListMultipartUploadParts",
        ]);
        kms_actions.push("kms:GenerateDataKey");
    }
    // `CopyObject` copies annotations. Other stores reject the names of these actions.
    if scope.is_amazon && !scope.readonly {
        object_actions.extend([
            "s3:GetObjectAnnotation",
            "s3:ListObjectAnnotations",
            "s3:PutObjectAnnotation",
        ]);
    }
    let objects = format!("{bucket}/{keys}");
    let mut statements =
        vec![json!({"Effect": "Allow", "Action": object_actions, "Resource": [objects]})];
    statements.push(if scope.prefix.is_empty() {
        json!({"Effect": "Allow", "Action": ["s3:ListBucket"], "Resource": [bucket]})
    } else {
        json!({
            "Effect": "Allow",
            "Action": ["s3:ListBucket"],
            "Resource": [bucket],
            "Condition": {"StringLike": {"s3:prefix": [keys]}},
        })
    });
    if scope.is_amazon {
        statements.push(json!({
            "Effect": "Allow",
            "Action": kms_actions,
            "Resource": ["*"],
            "Condition": {"StringLike": {"kms:ViaService": ["s3.*"]}},
        }));
    } else {
        // Unless it is denied, MinIO lets any credential create a service account, which is
        // permanent and not subject to this policy.
        //
        // SeaweedFS 4.18 rejects this statement, because it has no resource. Do not add one: the
        // credentials of that store can copy objects from outside their prefix.
        statements.push(json!({"Effect": "Deny", "Action": ["admin:*"]}));
    }
    to_ascii(&json!({"Version": "2012-10-17", "Statement": statements}).to_string())
}

/// Escapes all other characters of `json` than ASCII, because STS accepts none above U+00FF.
fn to_ascii(json: &str) -> String {
    let escape = |unit| match u8::try_from(unit) {
        Ok(byte) if byte.is_ascii() => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    json.encode_utf16().map(escape).collect()
}

/// Escapes wildcards and policy variables in `text`.
///
/// A `$` is special only before `{`. It is left alone elsewhere, because MinIO does not support
/// escapes.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let precedes_brace = matches!(characters.peek(), Some('{' | '*' | '?'));
        if matches!(character, '*' | '?') || (character == '$' && precedes_brace) {
            escaped.extend(['$', '{', character, '}']);
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn policy(prefix: &str, readonly: bool) -> String {
        session_policy(PolicyScope {
            partition: "aws",
            bucket: "b",
            prefix,
            readonly,
            is_amazon: true,
        })
    }

    #[test]
    fn the_prefix_is_escaped_in_the_resource_and_in_the_listing_condition() {
        for (prefix, pattern) in [
            ("team/", "team/*"),
            ("a*b?/", "a${*}b${?}/*"),
            ("${aws:username}/", "${$}{aws:username}/*"),
            ("$*/", "${$}${*}/*"),
            ("a$b/", "a$b/*"),
            ("データ/żółć🙂/", "データ/żółć🙂/*"),
            ("\"],\\/", "\"],\\/*"),
        ] {
            assert!(policy(prefix, false).is_ascii());
            let policy: Value = serde_json::from_str(&policy(prefix, false)).unwrap();
            let statements = &policy["Statement"];
            let resource = format!("arn:aws:s3:::b/{pattern}");
            assert_eq!(statements[0]["Resource"], json!([resource]));
            let condition = &statements[1]["Condition"]["StringLike"]["s3:prefix"];
            assert_eq!(*condition, json!([pattern]));
        }
    }

    #[test]
    fn other_stores_than_amazon_s3_deny_administration() {
        let policy = session_policy(PolicyScope {
            partition: "aws",
            bucket: "b",
            prefix: "p/",
            readonly: false,
            is_amazon: false,
        });
        let policy: Value = serde_json::from_str(&policy).unwrap();
        let denial = json!({"Effect": "Deny", "Action": ["admin:*"]});
        assert!(policy["Statement"].as_array().unwrap().contains(&denial));
    }

    #[test]
    fn only_a_writable_mount_allows_changes() {
        for action in [
            "Put",
            "Delete",
            "Abort",
            "ListMultipartUploadParts",
            "GenerateDataKey",
        ] {
            assert!(policy("p/", false).contains(action));
            assert!(!policy("p/", true).contains(action));
        }
    }
}
