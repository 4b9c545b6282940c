//! Reads the validity period of an X.509 certificate (RFC 5280, section 4.1), which rustls does not
//! expose.

use arustio_types::Timestamp;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// Returns the `notBefore` and `notAfter` times of a DER certificate, or `None` if it is malformed.
/// It does not verify the certificate.
pub(super) fn parse(der: &[u8]) -> Option<(Timestamp, Timestamp)> {
    let parsed = yasna::parse_der(der, |certificate| {
        certificate.read_sequence(|parts| {
            let validity = parts.next().read_sequence(read_validity)?;
            skip_rest(parts).map(|()| validity)
        })
    });
    parsed.ok()
}

fn read_validity(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<(Timestamp, Timestamp)> {
    let _version = fields.read_optional(|it| it.read_tagged(Tag::context(0), |it| it.read_u8()))?;
    // The serial number, the signature algorithm and the issuer.
    for _ in 0..3 {
        fields.next().read_der()?;
    }
    let validity = fields
        .next()
        .read_sequence(|times| Ok((read_time(times.next())?, read_time(times.next())?)))?;
    skip_rest(fields).map(|()| validity)
}

fn read_time(time: BERReader<'_, '_>) -> ASN1Result<Timestamp> {
    let seconds = if time.lookahead_tag()? == TAG_UTCTIME {
        time.read_utctime()?.datetime().unix_timestamp()
    } else {
        time.read_generalized_time()?.datetime().unix_timestamp()
    };
    Ok(Timestamp::from_millis(seconds.saturating_mul(1_000)))
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use arustio_auth::ca::{CERTIFICATE_LIFETIME, CertificateAuthority, LeafKey};
    use arustio_auth::keys::{ClusterKey, KeyRing};

    use super::*;

    #[test]
    fn both_time_formats_are_read_and_truncated_certificates_are_rejected() {
        let ca = CertificateAuthority::cluster(&KeyRing::from_first_key(ClusterKey::new([7; 32])));
        let key = LeafKey::generate().unwrap().public_key();
        // Times from 2050 on are encoded as GeneralizedTime.
        for seconds in [1_800_000_000, 2_800_000_000] {
            let now = Timestamp::from_millis(seconds * 1_000);
            let der = ca.issue("name", &key, now).unwrap();
            let (not_before, not_after) = parse(&der).unwrap();
            assert!(not_before < now);
            assert_eq!(not_after, now.plus(CERTIFICATE_LIFETIME));
            assert!((0..der.len()).all(|length| parse(&der[..length]).is_none()));
        }
    }
}
