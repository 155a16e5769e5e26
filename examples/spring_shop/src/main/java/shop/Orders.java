package shop;

import io.palm.Message;
import io.palm.PalmClient;
import io.palm.PalmFunction;
import io.palm.TaskOptions;
import jakarta.validation.Valid;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.stereotype.Service;
import org.springframework.validation.annotation.Validated;

/** The server {@code orders}. Because of {@code @Validated}, Spring wraps it in a proxy that checks each order. */
@Service
@Validated
public class Orders {
    private static final int PRICE_CENTS = 250;

    private final ObjectProvider<PalmClient> client;

    Orders(ObjectProvider<PalmClient> client) {
        this.client = client;
    }

    /** Returns the price in cents. */
    @PalmFunction
    public long quote(@Valid Order order) {
        return (long) order.getCount() * PRICE_CENTS;
    }

    /** Enqueues the receipt for a Python server, and returns the task's id. A redelivered order gets the same task. */
    @PalmFunction
    public String place(@Valid Order order) {
        return client.getObject().enqueue("receipts.write", order, new TaskOptions().id(Message.current().id())).id();
    }
}
