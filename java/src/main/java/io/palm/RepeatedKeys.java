package io.palm;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.util.RawValue;
import java.io.IOException;
import java.util.HashSet;
import java.util.Set;

/**
 * Removes the values that a later one with the same key replaces. Jackson would check such a value against the field's
 * type, and cannot change a record that it has already created.
 */
final class RepeatedKeys {
    private RepeatedKeys() {}

    /** Reads the whole value at the current token, and returns whether any object in it repeats a key. */
    static boolean occurIn(JsonParser parser) throws IOException {
        boolean isFound = false;
        if (parser.currentToken().isStructStart()) {
            Set<String> keys = new HashSet<>();
            while (!parser.nextToken().isStructEnd()) {
                isFound |= parser.hasToken(JsonToken.FIELD_NAME) ? !keys.add(parser.currentName()) : occurIn(parser);
            }
        }
        return isFound;
    }

    /** Copies the value at the current token. A repeated key keeps its first position and its last value. */
    static JsonNode keepLast(JsonSyntax.Parser parser) throws IOException {
        if (parser.hasToken(JsonToken.START_OBJECT)) {
            ObjectNode object = JsonNodeFactory.instance.objectNode();
            for (String key; (key = parser.nextFieldName()) != null; ) {
                parser.nextToken();
                object.set(key, keepLast(parser));
            }
            return object;
        } else if (parser.hasToken(JsonToken.START_ARRAY)) {
            ArrayNode array = JsonNodeFactory.instance.arrayNode();
            while (parser.nextToken() != JsonToken.END_ARRAY) {
                array.add(keepLast(parser));
            }
            return array;
        }
        return JsonNodeFactory.instance.rawValueNode(new RawValue(parser.scalarAsJson()));
    }
}
