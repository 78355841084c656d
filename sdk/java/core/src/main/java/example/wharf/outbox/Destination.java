package example.wharf.outbox;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.google.protobuf.ByteString;
import com.google.protobuf.CodedInputStream;
import example.wharf.WharfClient;
import example.wharf.v1.NewPackage;
import java.io.IOException;
import java.util.Arrays;
import java.util.List;

/**
 * The cluster that a row is for.
 *
 * <p>Its mark is a first id field in front of the encoded package, with the JSON array [name, addresses, Python import path]
 * between two NUL bytes. Protobuf keeps only a field's last value, and SQL can skip rows by this prefix.
 *
 * @param name for an unnamed application: empty if it reads WHARF_ADDR, and otherwise null
 */
record Destination(String name, List<String> addresses) {
    private static final JsonMapper JSON = new JsonMapper();
    private static final int ID_TAG = 0x12;

    static Destination of(WharfClient client, String name) {
        return new Destination(name.isEmpty() && !client.addressesFromEnvironment() ? null : name, client.addresses());
    }

    ByteString mark() {
        JsonNode array = JSON.valueToTree(Arrays.asList(name, addresses, null));
        return NewPackage.newBuilder().setId("\0" + array + "\0").build().toByteString();
    }

    /**
     * Returns the mark of another application's row, or null if the row is for this one. Addresses count only if either has
     * no name. A row without a mark belongs to any relay.
     */
    ByteString foreignMark(ByteString row) throws IOException {
        CodedInputStream input = row.newCodedInput();
        String id = input.readTag() == ID_TAG ? input.readString() : "";
        if (!id.startsWith("\0[")) {
            return null;
        }
        JsonNode other = JSON.readTree(id.replace("\0", ""));
        String otherName = other.path(0).textValue();
        boolean sameAddress = false;
        for (JsonNode address : other.path(1)) {
            sameAddress |= addresses.contains(address.asText());
        }
        boolean own =
                (name != null && name.equals(otherName)) || (sameAddress && !(isNamed(name) && isNamed(otherName)));
        return own ? null : row.substring(0, input.getTotalBytesRead());
    }

    private static boolean isNamed(String name) {
        return name != null && !name.isEmpty();
    }
}
