import java.net.URI;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Random;
import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3Client;
import software.amazon.awssdk.services.s3.model.*;

/**
 * Uses the AWS SDK for Java 2.29, which parses the ETag of every upload as an MD5 hash.
 * Arguments: ENDPOINT BUCKET.
 */
public class Sdk2 {
    public static void main(String[] args) {
        String bucket = args[1];
        S3Client s3 =
                S3Client.builder().endpointOverride(URI.create(args[0])).forcePathStyle(true).build();
        for (int size : new int[] {0, 1000, 9 << 20}) {
            s3.putObject(r -> r.bucket(bucket).key("new/" + size).tagging("stage=raw"), body(size));
        }
        String id = s3.createMultipartUpload(r -> r.bucket(bucket).key("new/parts")).uploadId();
        List<CompletedPart> parts = new ArrayList<>();
        for (int size : new int[] {5 << 20, 1000}) {
            int number = parts.size() + 1;
            UploadPartResponse part = s3.uploadPart(
                    r -> r.bucket(bucket).key("new/parts").uploadId(id).partNumber(number), body(size));
            parts.add(CompletedPart.builder().partNumber(number).eTag(part.eTag()).build());
        }
        s3.completeMultipartUpload(
                r -> r.bucket(bucket).key("new/parts").uploadId(id).multipartUpload(u -> u.parts(parts)));
        s3.copyObject(r -> r.sourceBucket(bucket).sourceKey("old/page.html")
                .destinationBucket(bucket).destinationKey("new/copy.html"));

        for (S3Object entry : s3.listObjectsV2Paginator(r -> r.bucket(bucket)).contents()) {
            var object = s3.getObjectAsBytes(r -> r.bucket(bucket).key(entry.key()));
            int hash = Arrays.hashCode(object.asByteArray());
            System.out.println(entry.key() + " " + hash + " " + object.response().serverSideEncryption());
        }
        ObjectIdentifier empty = ObjectIdentifier.builder().key("new/0").build();
        System.out.println(
                s3.deleteObjects(r -> r.bucket(bucket).delete(d -> d.objects(empty))).deleted().size());
        try {
            s3.getObjectAsBytes(r -> r.bucket(bucket).key("new/0"));
        } catch (NoSuchKeyException error) {
            System.out.println(error.awsErrorDetails().errorCode());
        }
        s3.close();
    }

    static RequestBody body(int size) {
        byte[] data = new byte[size];
        new Random(size).nextBytes(data);
        return RequestBody.fromBytes(data);
    }
}
