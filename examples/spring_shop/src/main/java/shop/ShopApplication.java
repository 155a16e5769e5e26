package shop;

import io.palm.Palm;
import io.palm.PalmClient;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Lazy;

@SpringBootApplication
public class ShopApplication {
    /** It is created on first use, so the simulator test needs no gateway. */
    @Bean
    @Lazy
    PalmClient palmClient(@Value("${palm.gateway}") String url) {
        return new PalmClient(url);
    }

    public static void main(String[] arguments) {
        Palm.serve(() -> SpringApplication.run(ShopApplication.class, arguments).getBean(Orders.class));
    }
}
