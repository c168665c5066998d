import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import java.util.Scanner;

/** Watches each key of its input with jetcd, and prints what happens. Arguments: URL, user, password. */
public final class Watchers {
    public static void main(String[] arguments) {
        var builder = Client.builder().endpoints(arguments[0]);
        Client client = builder.user(bytes(arguments[1])).password(bytes(arguments[2])).build();
        WatchOption option = WatchOption.builder().withCreateNotify(true).build();
        Scanner input = new Scanner(System.in, UTF_8);
        while (input.hasNextLine()) {
            String key = input.nextLine();
            Watch.Listener listener = Watch.listener(
                response -> print(key, response),
                error -> System.out.println(key + " error " + error.getMessage()),
                () -> System.out.println(key + " completed"));
            client.getWatchClient().watch(bytes(key), option, listener);
        }
        System.exit(0);
    }

    private static void print(String key, WatchResponse response) {
        if (response.isCreatedNotify()) {
            System.out.println(key + " created");
        }
        for (var event : response.getEvents()) {
            System.out.println(key + " event " + event.getKeyValue().getValue().toString(UTF_8));
        }
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }
}
