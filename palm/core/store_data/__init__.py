"""The data types of the key-value store: requests, rows and the ordered map."""
