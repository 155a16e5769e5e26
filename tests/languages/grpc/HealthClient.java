import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.StatusRuntimeException;
import io.grpc.health.v1.HealthCheckRequest;
import io.grpc.health.v1.HealthGrpc;

/** Prints what gRPC's own health client gets. The arguments are the gateway's address and a service. */
public class HealthClient {
    public static void main(String[] arguments) {
        ManagedChannel channel = Grpc.newChannelBuilder(arguments[0], InsecureChannelCredentials.create()).build();
        HealthGrpc.HealthBlockingStub health = HealthGrpc.newBlockingStub(channel);
        System.out.println("gateway " + health.check(about("")).getStatus());
        System.out.println("service " + health.check(about(arguments[1])).getStatus());
        try {
            health.check(about("other.Service"));
        } catch (StatusRuntimeException error) {
            System.out.println("other " + error.getStatus().getCode());
        }
        try {
            health.watch(about(arguments[1])).forEachRemaining(answer -> System.out.println("watch " + answer.getStatus()));
        } catch (StatusRuntimeException error) {
            System.out.println("end " + error.getStatus().getCode());
        }
        channel.shutdownNow();
    }

    private static HealthCheckRequest about(String service) {
        return HealthCheckRequest.newBuilder().setService(service).build();
    }
}
