package shop;

import jakarta.validation.constraints.Positive;
import java.time.LocalDateTime;

/** A bean with the same fields as the dataclass in receipts.py. */
public class Order {
    private String item;
    @Positive
    private int count;
    private LocalDateTime pickup;

    public String getItem() {
        return item;
    }

    public void setItem(String item) {
        this.item = item;
    }

    public int getCount() {
        return count;
    }

    public void setCount(int count) {
        this.count = count;
    }

    public LocalDateTime getPickup() {
        return pickup;
    }

    public void setPickup(LocalDateTime pickup) {
        this.pickup = pickup;
    }
}
