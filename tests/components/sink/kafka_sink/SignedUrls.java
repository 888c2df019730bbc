import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.format.DateTimeFormatter;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Collectors;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.security.auth.callback.Callback;
import javax.security.auth.login.AppConfigurationEntry;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallback;

/** Lets in who has signed a URL as Amazon MSK wants it, with the key "AKID" and the secret "hush". */
public class SignedUrls implements AuthenticateCallbackHandler {
    private static final String SCOPE = "/eu-west-1/kafka-cluster/aws4_request";

    public void configure(Map<String, ?> configs, String mechanism, List<AppConfigurationEntry> entries) {}

    public void close() {}

    public void handle(Callback[] callbacks) {
        for (Callback callback : callbacks) {
            if (callback instanceof OAuthBearerValidatorCallback asked) {
                try {
                    asked.token(check(asked.tokenValue()));
                } catch (Exception wrong) {
                    asked.error("invalid_token", null, null);
                }
            }
        }
    }

    private static OAuthBearerToken check(String token) throws Exception {
        URI url = URI.create(new String(Base64.getUrlDecoder().decode(token), StandardCharsets.UTF_8));
        Map<String, String> query = Arrays.stream(url.getRawQuery().split("&"))
            .map(pair -> pair.split("=", 2)).collect(Collectors.toMap(pair -> pair[0], pair -> pair[1]));
        String date = query.get("X-Amz-Date");
        String day = date.substring(0, 8);
        Instant signed = Instant.from(
            DateTimeFormatter.ofPattern("yyyyMMdd'T'HHmmssX").withZone(ZoneOffset.UTC).parse(date));
        Instant expires = signed.plusSeconds(Long.parseLong(query.get("X-Amz-Expires")));
        require(url.getHost().equals("kafka.eu-west-1.amazonaws.com"));
        require(query.get("Action").equals("kafka-cluster%3AConnect"));
        require(query.get("X-Amz-Credential").equals(("AKID/" + day + SCOPE).replace("/", "%2F")));
        require(Duration.between(signed, Instant.now()).abs().toMinutes() < 5);
        String canonical = query.entrySet().stream()
            .filter(entry -> !Set.of("X-Amz-Signature", "User-Agent").contains(entry.getKey()))
            .map(entry -> entry.getKey() + "=" + entry.getValue()).sorted().collect(Collectors.joining("&"));
        String request = "GET\n/\n" + canonical + "\nhost:" + url.getHost() + "\n\nhost\n" + hash("");
        byte[] key = "AWS4hush".getBytes(StandardCharsets.UTF_8);
        for (String part : (day + SCOPE).split("/")) {
            key = sign(key, part);
        }
        String text = "AWS4-HMAC-SHA256\n" + date + "\n" + day + SCOPE + "\n" + hash(request);
        require(HexFormat.of().formatHex(sign(key, text)).equals(query.get("X-Amz-Signature")));
        return new OAuthBearerToken() {
            public String value() { return token; }
            public Set<String> scope() { return Set.of(); }
            public long lifetimeMs() { return expires.toEpochMilli(); }
            public String principalName() { return "AKID"; }
            public Long startTimeMs() { return signed.toEpochMilli(); }
        };
    }

    private static void require(boolean condition) {
        if (!condition) {
            throw new IllegalArgumentException();
        }
    }

    private static byte[] sign(byte[] key, String text) throws Exception {
        Mac mac = Mac.getInstance("HmacSHA256");
        mac.init(new SecretKeySpec(key, "HmacSHA256"));
        return mac.doFinal(text.getBytes(StandardCharsets.UTF_8));
    }

    private static String hash(String text) throws Exception {
        byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
        return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(bytes));
    }
}
