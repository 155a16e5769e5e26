import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.StatusRuntimeException;
import io.palm.PalmClient;
import io.palm.PalmJob;
import java.util.ArrayList;
import java.util.List;
import shop.v1.Ad;
import shop.v1.AdServiceGrpc;
import shop.v1.Request;

/** Prints what AdService answers to a generated stub and to PALM's client. The arguments are the gateway's two addresses. */
public class AdClient {
    private static final Request TWO_BOATS = Request.newBuilder().setText("boat").setCount(2).build();
    private static final Request EMPTY = Request.getDefaultInstance();

    public static void main(String[] addresses) {
        useStub(addresses[0]);
        usePalmClient(addresses[1]);
    }

    private static void useStub(String address) {
        ManagedChannel channel = Grpc.newChannelBuilder(address, InsecureChannelCredentials.create()).build();
        AdServiceGrpc.AdServiceBlockingStub stub = AdServiceGrpc.newBlockingStub(channel);
        System.out.println("stub unary: " + stub.getAds(TWO_BOATS).getText());
        System.out.println("stub empty: " + stub.getAds(EMPTY).getSerializedSize());
        System.out.println("stub nothing: " + stub.forget(TWO_BOATS).getSerializedSize());
        for (Request request : List.of(TWO_BOATS, EMPTY)) {
            List<String> texts = new ArrayList<>();
            stub.list(request).forEachRemaining(ad -> texts.add(ad.getText()));
            System.out.println("stub stream: " + texts);
        }
        try {
            stub.missing(EMPTY);
        } catch (StatusRuntimeException error) {
            System.out.println("stub missing: " + error.getStatus().getCode());
        }
        channel.shutdownNow();
    }

    private static void usePalmClient(String url) {
        try (PalmClient client = new PalmClient(url)) {
            System.out.println("call: " + client.call("ad_service.getLogo", TWO_BOATS, Ad.class).getText());
            System.out.println("empty: " + client.call("ad_service.batched", EMPTY, Ad.class).getSerializedSize());
            System.out.println("stream: " + client.stream("ad_service.list", TWO_BOATS, Ad.class).map(Ad::getText).toList());
            try (PalmJob job = client.job("ad_service.batched", List.of(TWO_BOATS))) {
                job.forEach(result -> System.out.println("job: " + result.get(Ad.class).getText()));
            }
        }
    }
}
