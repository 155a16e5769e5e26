import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.google.protobuf.Message;
import io.palm.Json;
import io.palm.Palm;
import io.palm.PalmFunction;
import java.io.IOException;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.stream.Stream;
import shop.v1.Ad;
import shop.v1.Request;

/** The PALM server for shop.proto's AdService. With -DownMapper=true, its mapper writes an Ad as JSON. */
public class AdServer {
    @PalmFunction
    public Ad getAds(Request request) {
        return Ad.newBuilder().setText(request.getText()).setPadding(request.getPadding()).build();
    }

    @PalmFunction
    public Stream<Ad> list(Request request) {
        return Collections.nCopies(request.getCount(), getAds(request)).stream();
    }

    @PalmFunction
    public void forget(Request request) {}

    @PalmFunction
    public Optional<Ad> getLogo(Request request) {
        return request.getText().isEmpty() ? Optional.empty() : Optional.of(getAds(request));
    }

    @PalmFunction
    public Message getBanner(Request request) {
        return Palm.call("ad_service.getLogo", request, Ad.class);
    }

    @PalmFunction(batch = 4)
    public List<Ad> batched(List<Request> requests) {
        return requests.stream().map(this::getAds).toList();
    }

    @PalmFunction
    public Object untyped(Request request) {
        return request;
    }

    @PalmFunction
    public List<Ad> inJson(Request request) {
        return List.of(getAds(request));
    }

    public static void main(String[] arguments) {
        if (Boolean.getBoolean("ownMapper")) {
            Json.useMapper(new ObjectMapper().registerModule(new SimpleModule().addSerializer(Ad.class, new JsonSerializer<Ad>() {
                @Override
                public void serialize(Ad ad, JsonGenerator generator, SerializerProvider provider) throws IOException {
                    generator.writeString(ad.getText());
                }
            })));
        }
        Palm.serve(AdServer::new);
    }
}
