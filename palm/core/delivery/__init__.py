"""Building blocks of reliable delivery that clients and servers share."""
