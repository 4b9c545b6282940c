import com.amazonaws.client.builder.AwsClientBuilder.EndpointConfiguration;
import com.amazonaws.services.s3.AmazonS3;
import com.amazonaws.services.s3.AmazonS3ClientBuilder;
import com.amazonaws.services.s3.model.*;
import com.amazonaws.services.s3.transfer.TransferManager;
import com.amazonaws.services.s3.transfer.TransferManagerBuilder;
import java.io.ByteArrayInputStream;
import java.util.Arrays;
import java.util.List;
import java.util.Random;

/**
 * Uses the AWS SDK for Java 1.12, which compares every upload and download with its ETag.
 * Arguments: ENDPOINT BUCKET.
 */
public class Sdk1 {
    public static void main(String[] args) throws Exception {
        String bucket = args[1];
        AmazonS3 s3 = AmazonS3ClientBuilder.standard()
                .withEndpointConfiguration(new EndpointConfiguration(args[0], "us-east-1"))
                .withPathStyleAccessEnabled(true)
                .build();
        for (int size : new int[] {0, 1000, 9 << 20}) {
            s3.putObject(request(bucket, "new/" + size, size));
        }
        TransferManager transfers = TransferManagerBuilder.standard().withS3Client(s3).build();
        transfers.upload(request(bucket, "new/parts", 17 << 20)).waitForCompletion();
        transfers.shutdownNow(false);
        s3.copyObject(bucket, "old/page.html", bucket, "new/copy.html");
        s3.setObjectTagging(new SetObjectTaggingRequest(
                bucket, "new/1000", new ObjectTagging(List.of(new Tag("stage", "raw")))));

        for (S3ObjectSummary entry : s3.listObjectsV2(bucket).getObjectSummaries()) {
            try (S3Object object = s3.getObject(bucket, entry.getKey())) {
                int hash = Arrays.hashCode(object.getObjectContent().readAllBytes());
                String encryption = object.getObjectMetadata().getSSEAlgorithm();
                System.out.println(entry.getKey() + " " + hash + " " + encryption);
            }
        }
        DeleteObjectsRequest delete = new DeleteObjectsRequest(bucket).withKeys("new/0", "missing");
        System.out.println(s3.deleteObjects(delete).getDeletedObjects().size());
        System.out.println(s3.doesObjectExist(bucket, "new/0"));
        s3.shutdown();
    }

    static PutObjectRequest request(String bucket, String key, int size) {
        byte[] data = new byte[size];
        new Random(size).nextBytes(data);
        ObjectMetadata metadata = new ObjectMetadata();
        metadata.setContentLength(size);
        return new PutObjectRequest(bucket, key, new ByteArrayInputStream(data), metadata);
    }
}
