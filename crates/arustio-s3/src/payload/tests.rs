//! Tests of body verification. The signed bodies are the examples of the Amazon S3 API Reference.

use std::convert::Infallible;
use std::time::Duration;

use futures::{Stream, TryStreamExt as _, stream};
use s3s::dto::StreamingBlob;

use super::*;

const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const UNSIGNED: [(&str, &str); 3] = [
    (CONTENT_SHA256, "STREAMING-UNSIGNED-PAYLOAD-TRAILER"),
    ("x-amz-decoded-content-length", "9"),
    ("x-amz-trailer", "x-amz-checksum-crc32"),
];
const UNSIGNED_BODY: &str = "4\r\n1234\r\n5\r\n56789\r\n0\r\nx-amz-checksum-crc32:y/Q5Jg==\r\n\r\n";

fn payload(
    headers: &[(&'static str, &str)],
    pieces: impl Stream<Item = Bytes> + Send + Sync + 'static,
) -> S3Result<BoxStream<'static, S3Result<Bytes>>> {
    let headers = (headers.iter())
        .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
        .collect();
    let body = StreamingBlob::wrap(pieces.map(Ok::<_, Infallible>));
    let body = IncomingBody::new(body.into(), Duration::from_secs(30));
    Ok(Payload::new(body, &headers, SECRET)?.into_stream(drop))
}

/// Returns the data or the error code for `body`, which arrives in pieces of `piece_bytes`.
async fn read(
    headers: &[(&'static str, &str)],
    body: &str,
    piece_bytes: usize,
) -> Result<Vec<u8>, String> {
    let pieces = body.as_bytes().chunks(piece_bytes);
    let pieces = stream::iter(Vec::from_iter(pieces.map(Bytes::copy_from_slice)));
    let data = async { payload(headers, pieces)?.try_collect::<Vec<_>>().await };
    let code = |error: S3Error| error.code().as_str().to_owned();
    data.await.map(|pieces| pieces.concat()).map_err(code)
}

/// Reads a body of 66,560 bytes with the seed signature `seed`.
async fn read_signed(seed: &str, trailer: Option<&str>, body: &str) -> Result<Vec<u8>, String> {
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential=KEY/20130524/us-east-1/s3/aws4_request,SignedHeaders=host,\
         Signature={seed}"
    );
    let mut headers = vec![
        ("authorization", authorization.as_str()),
        ("x-amz-date", "20130524T000000Z"),
        (CONTENT_SHA256, "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"),
        ("x-amz-decoded-content-length", "66560"),
    ];
    headers.extend(trailer.map(|name| ("x-amz-trailer", name)));
    read(&headers, body, 1000).await
}

fn signed_chunks([first, second, last]: [&str; 3]) -> String {
    format!(
        "10000;chunk-signature={first}\r\n{}\r\n400;chunk-signature={second}\r\n{}\r\n\
         0;chunk-signature={last}\r\n",
        "a".repeat(65536),
        "a".repeat(1024)
    )
}

#[tokio::test]
async fn signed_chunks_are_verified() {
    let seed = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";
    let body = signed_chunks([
        "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
        "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
        "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
    ]) + "\r\n";
    assert_eq!(read_signed(seed, None, &body).await, Ok(vec![b'a'; 66560]));
    for forged in [
        body.replacen("aaaa", "aaba", 1),
        body.replace("b6c6ea8a", "b6c6ea8b"),
        format!("10400\r\n{}\r\n0\r\n\r\n", "a".repeat(66560)),
    ] {
        let result = read_signed(seed, None, &forged).await;
        assert_eq!(result.unwrap_err(), "SignatureDoesNotMatch");
    }
    let (without_last, _) = body.rsplit_once("0;chunk").unwrap();
    let result = read_signed(seed, None, without_last).await;
    assert_eq!(result.unwrap_err(), "IncompleteBody");
}

#[tokio::test]
async fn signed_trailers_are_verified() {
    let seed = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e";
    let trailer = Some("x-amz-checksum-crc32c");
    let unsigned = signed_chunks([
        "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
    ]) + "x-amz-checksum-crc32c:sOO8/Q==\r\n";
    let signature = "d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435";
    let body = format!("{unsigned}x-amz-trailer-signature:{signature}\r\n\r\n");
    assert_eq!(
        read_signed(seed, trailer, &body).await,
        Ok(vec![b'a'; 66560])
    );
    let result = read_signed(seed, trailer, &unsigned).await;
    assert_eq!(result.unwrap_err(), "SignatureDoesNotMatch");
}

#[tokio::test]
async fn chunks_can_be_split_anywhere() {
    for piece_bytes in 1..=UNSIGNED_BODY.len() {
        let data = read(&UNSIGNED, UNSIGNED_BODY, piece_bytes).await;
        assert_eq!(data.unwrap(), b"123456789");
    }
}

#[tokio::test]
async fn a_chunked_body_that_is_cut_anywhere_fails() {
    // The last empty line is optional.
    for length in 0..UNSIGNED_BODY.len() - 2 {
        let result = read(&UNSIGNED, &UNSIGNED_BODY[..length], 7).await;
        assert!(result.is_err(), "{length} bytes");
    }
}

#[tokio::test]
async fn a_malformed_chunked_body_fails() {
    let long_line = format!("{}4\r\n1234", "0".repeat(2000));
    let empty_lines = format!("=={}", "\r\n".repeat(100));
    for (from, to, code) in [
        ("1234", "1243", "BadDigest"),
        ("4\r\n1234", "3\r\n123", "IncompleteBody"),
        ("4\r\n1234", "5\r\n01234", "IncompleteBody"),
        ("4\r\n1234", "3\r\n1234", "InvalidRequest"),
        ("4\r\n1234", "x\r\n1234", "InvalidRequest"),
        ("4\r\n1234", &long_line, "InvalidRequest"),
        ("==", &empty_lines, "InvalidRequest"),
        ("crc32", "sha1", "MalformedTrailerError"),
    ] {
        let result = read(&UNSIGNED, &UNSIGNED_BODY.replace(from, to), 7).await;
        assert_eq!(result.unwrap_err(), code, "{to}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_huge_chunk_is_not_buffered_and_a_stalled_body_times_out() {
    let headers = [UNSIGNED[0], ("x-amz-decoded-content-length", "4294967295")];
    let pieces = stream::iter([Bytes::from("ffffffff\r\nfirst")]).chain(stream::pending());
    let mut data = payload(&headers, pieces).unwrap();
    assert_eq!(data.try_next().await.unwrap().unwrap(), "first");
    let error = data.try_next().await.unwrap_err();
    assert_eq!(*error.code(), S3ErrorCode::RequestTimeout);
}
