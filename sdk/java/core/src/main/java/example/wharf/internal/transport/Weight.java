package example.wharf.internal.transport;

/** Counts the items and bytes of a request that is being filled. */
public final class Weight {
    private int items;
    private int bytes;

    /** Adds an item unless the request is too full for it. The first item always fits. */
    public boolean add(int moreItems, int moreBytes) {
        boolean fits = items == 0 || (items + moreItems <= Limits.ITEMS && bytes + moreBytes <= Limits.BATCH_BYTES);
        if (fits) {
            items += moreItems;
            bytes += moreBytes;
        }
        return fits;
    }

    public int bytes() {
        return bytes;
    }
}
